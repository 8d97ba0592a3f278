"""`millpond schema` against a real broker."""

from __future__ import annotations

import json
from base64 import b64encode
from pathlib import Path

import pytest

from tests.support.cli import Cli

pytest.importorskip("jsonschema_rs", reason="the extra `schemas` is not installed")

ORDER = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}


def test_schemas_are_registered_checked_shown_and_deleted(cli: Cli, tmp_path: Path) -> None:
    subject, file = f"{cli.topic()}-value", tmp_path / "order.avsc"
    file.write_text(json.dumps(ORDER))
    assert cli.text("schema", "register", subject, str(file)).startswith(f"{subject} version 1, id ")
    note = {"name": "note", "type": "string"}
    file.write_text(json.dumps(ORDER | {"fields": [*ORDER["fields"], note]}))
    told = cli.refusal("schema", "check", subject, str(file))
    assert f"not compatible with {subject}" in told
    assert "note" in told
    assert "not compatible" in cli.refusal("schema", "register", subject, str(file))
    assert "compatibility: FORWARD" in cli.text("schema", "config", subject, "--compatibility", "forward")
    assert "compatible with" in cli.text("schema", "check", subject, str(file))
    cli.text("schema", "register", subject, str(file))
    assert [each["version"] for each in cli.json("schema", "ls", subject)] == [1, 2]
    assert json.loads(cli.text("schema", "show", subject, "1")) == ORDER
    assert f"did you mean {subject!r}?" in cli.refusal("schema", "show", f"{subject}s")
    assert cli.text("schema", "delete", subject) == f"deleted {subject}, versions 1, 2\n"
    assert "no subject" in cli.refusal("schema", "show", subject)
    assert [each["deleted"] for each in cli.json("schema", "ls", subject, "--deleted")] == [True, True]


def test_files_as_windows_saves_them_are_read_and_a_mistyped_subject_is_pointed_out(cli, tmp_path):
    subject, file = f"{cli.topic()}-value", tmp_path / "ORDER.AVSC"
    file.write_text(json.dumps(ORDER, indent=2), encoding="utf-16", newline="\r\n")
    assert b"has no versions yet" in cli.run("schema", "check", subject, str(file)).stderr
    cli.text("schema", "register", subject, str(file))
    assert json.loads(cli.text("schema", "show", subject)) == ORDER
    renamed = file.rename(tmp_path / "order.json")
    assert b"add --kind avro" in cli.run("schema", "check", subject, str(renamed), status=2).stderr


def test_avro_is_produced_and_consumed_as_json(cli, tmp_path):
    topic, copy, file = cli.topic(schema="required"), cli.topic(), tmp_path / "order.avsc"
    file.write_text(json.dumps(ORDER))
    cli.text("schema", "register", f"{topic}-value", str(file))
    told = cli.refusal("produce", topic, stdin=b'{"id": 7}\n{"id": "eight"}\n{"id": 9}\n')
    assert "line 2 was refused" in told
    assert 'id: "eight" is not a valid long; 1 record acknowledged' in told
    assert cli.text("consume", topic, "--print", "offset,value") == '0\t{"id":7}\n'
    assert cli.json("consume", topic)[0]["decoded"] == {"id": 7}
    cli.run("produce", copy, "--input", "json", stdin=cli.run("consume", topic, "-o", "json").stdout)
    stored = cli.run("consume", copy, "--exact").stdout
    assert (stored[:1], stored[5:]) == (b"\0", b"\x0e")


def fare(*names):
    return {"type": "record", "name": "Fare", "fields": [{"name": name, "type": "long"} for name in names]}


def test_a_line_from_a_cluster_with_other_schema_ids_keeps_its_meaning_or_is_rejected(cli, tmp_path):
    topic, plain, file = cli.topic(schema="required"), cli.topic(), tmp_path / "fare.avsc"
    file.write_text(json.dumps(fare("seat", "cents")))
    (version,) = cli.json("schema", "register", f"{topic}-value", str(file))
    prefix = b"\0" + version["id"].to_bytes(4, "big")

    def line(payload, **fields):
        data = {"base64": b64encode(prefix + payload).decode()}
        return json.dumps({"value": data, "key": data, **fields}).encode()

    meant = {"cents": 1, "seat": 2}
    swapped = line(b"\x02\x04", decoded=meant)
    cli.run("produce", topic, "--input", "json", stdin=swapped)
    assert [it["decoded"] for it in cli.json("consume", topic, "--field", "seat=2")] == [meant]
    assert cli.json("consume", topic)[0]["decoded_key"] == {"seat": 1, "cents": 2}

    cli.refusal("produce", plain, "--input", "json", stdin=swapped)
    cli.refusal("produce", plain, "--input", "json", stdin=line(b"\x02\x04", decoded_key=meant))
    cli.run("produce", plain, "--input", "json", stdin=line(b'{"id":7}', decoded={"id": 7}))
    assert cli.run("consume", plain, "--exact").stdout == b'{"id":7}'
