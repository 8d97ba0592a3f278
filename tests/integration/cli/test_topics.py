"""`millpond topic` and `millpond cluster` against a real broker: what programs parse, what people read."""

from __future__ import annotations

import json
import re
import shlex
import uuid

import pytest

import millpond
from tests.support.cli import Cli

DESCRIBED = ["name", "id", "config", "partitions"]
PARTITION = [
    "partition",
    "leader",
    "leader_epoch",
    "replicas",
    "isr",
    "elr",
    "log_start",
    "high_watermark",
    "log_end",
]


@pytest.mark.everyday
def test_a_topic_is_created_with_what_was_resolved_printed(cli: Cli) -> None:
    name = f"orders-{uuid.uuid4().hex[:8]}"
    assert cli.text("topic", "create", name, "--config", "retention_ms=60000") == (
        f"created topic {name}: 3 partitions, 1 replica, min-insync 1\n  retention_ms = 60000\n"
    )
    line = cli.refusal("topic", "create", name)
    assert line == (
        f"millpond: topic {name!r} already exists; describe it with: millpond topic describe {name}"
    )


def test_creating_in_json_is_one_object_with_the_numbers(cli: Cli) -> None:
    name = f"orders-{uuid.uuid4().hex[:8]}"
    (made,) = cli.json("topic", "create", name, "--partitions", "2")
    assert (made["name"], made["replicas"], made["min_insync"]) == (name, 1, 1)
    assert [partition["partition"] for partition in made["partitions"]] == [0, 1]


def test_describe_prints_exactly_the_object_of_the_contract(cli: Cli) -> None:
    name = cli.topic(partitions=2, segment_bytes=8192)
    (found,) = cli.json("topic", "describe", name)
    assert list(found) == DESCRIBED
    assert (found["name"], found["config"]["segment_bytes"]) == (name, "8192")
    uuid.UUID(found["id"])
    assert [list(partition) for partition in found["partitions"]] == [PARTITION] * 2
    assert found["partitions"][1] == {
        "partition": 1,
        "leader": 1,
        "leader_epoch": found["partitions"][1]["leader_epoch"],
        "replicas": [1],
        "isr": [1],
        "elr": [],
        "log_start": 0,
        "high_watermark": 0,
        "log_end": 0,
    }


def test_describe_is_a_table_for_people(cli: Cli) -> None:
    name = cli.topic()
    text = cli.text("topic", "describe", name)
    assert text.startswith(f"{name}: 1 partition, 1 replica, min-insync 1\nid: ")
    assert "PARTITION  LEADER  EPOCH  REPLICAS  ISR  ELR  LOG-START  HIGH-WATERMARK  LOG-END\n" in text


def test_list_has_every_topic_by_name_and_ls_is_the_same(cli: Cli) -> None:
    names = {cli.topic(), cli.topic()}
    for word in ("list", "ls"):
        listed = [topic["name"] for topic in cli.json("topic", word)]
        assert listed == sorted(listed)
        assert names <= set(listed)
    rows = cli.text("topic", "ls").splitlines()
    assert rows[0].split() == ["NAME", "PARTITIONS", "REPLICAS", "MIN-INSYNC"]
    assert names <= {row.split()[0] for row in rows}


def test_alter_changes_and_puts_back(cli: Cli) -> None:
    name = cli.topic()
    default = cli.json("topic", "describe", name)[0]["config"]["retention_ms"]
    text = cli.text("topic", "alter", name, "--partitions", "2", "--config", "retention_ms=5000")
    assert text == f"altered topic {name}: 2 partitions, 1 replica, min-insync 1\n  retention_ms = 5000\n"
    (altered,) = cli.json("topic", "alter", name, "--unset", "retention_ms")
    assert (altered["config"]["retention_ms"], len(altered["partitions"])) == (default, 2)


def test_a_declaration_that_is_rejected_names_a_command_that_makes_it_hold(cli: Cli) -> None:
    name = cli.topic()
    wanted = ("--partitions", "4", "--config", "retention_ms=-1", "--config", "note.team=the shop")
    declare = ("topic", "create", name, "--exist-ok", *wanted)
    remedy = re.search(r"millpond (topic alter [^;\n]*)", cli.refusal(*declare))
    assert remedy is not None
    cli.text(*shlex.split(remedy[1]))
    (topic,) = cli.json(*declare)
    assert (len(topic["partitions"]), topic["config"]["retention_ms"]) == (4, "-1")


def test_delete_is_for_good(cli: Cli) -> None:
    name = cli.topic()
    assert cli.text("topic", "delete", name) == f"deleted topic {name}\n"
    refused = cli.refusal("topic", "delete", name)
    assert "does not exist; list them with: millpond topic list" in refused
    assert "create" not in refused
    assert cli.json("topic", "delete", cli.topic())[0]["deleted"] is True


def test_a_refusal_by_the_broker_prints_one_line_and_exits_with_1(cli: Cli) -> None:
    name = cli.topic()
    assert "did you mean retention_ms?" in cli.refusal("topic", "create", "x", "--config", "retention_m=1")
    assert "ask for fewer with --replicas" in cli.refusal("topic", "create", "x", "--replicas", "2")
    assert "'a b'" in cli.refusal("topic", "create", "a b")
    assert "partitions" in cli.refusal("topic", "alter", cli.topic(partitions=2), "--partitions", "1")
    assert "no offset 1" in cli.refusal("topic", "trim", name, "--before", "1")
    assert "no partition 9" in cli.refusal("topic", "trim", name, "--before", "0", "--partition", "9")
    assert "does not exist" in cli.refusal("topic", "describe", "nowhere")


def test_brokers_are_exactly_the_objects_of_the_contract(cli: Cli) -> None:
    (broker,) = cli.json("cluster", "brokers")
    load = dict.fromkeys(("cpu", "loop_lag_seconds", "overloaded"))
    assert list(broker) == ["id", "address", "rack", "state", "controller", "epoch", "version", *load]
    assert broker["cpu"] >= 0
    assert broker | {"epoch": 0} | load == {
        **load,
        "id": 1,
        "address": cli.bootstrap,
        "rack": "",
        "state": "running",
        "controller": True,
        "epoch": 0,
        "version": millpond.__version__,
    }
    header, row = cli.text("cluster", "brokers").splitlines()
    assert header.split() == [
        "ID",
        "ADDRESS",
        "RACK",
        "STATE",
        "CONTROLLER",
        "EPOCH",
        "VERSION",
        "CPU",
        "LAG",
    ]
    assert row.split()[:5] == ["1", cli.bootstrap, "-", "running", "yes"]


def test_the_status_of_a_healthy_cluster_has_nothing_amiss(cli: Cli) -> None:
    cli.topic()
    (status,) = cli.json("cluster", "status")
    assert (status["controller"], status["brokers"], status["brokers_running"]) == (1, 1, 1)
    assert status["topics"] >= 1
    assert not status["without_leader"] + status["under_replicated"] + status["under_min_insync"]
    assert (status["healthy"], status["problems"]) == (True, [])
    text = cli.text("cluster", "status")
    assert text.startswith("healthy:            yes\n")
    assert "under replicated:   0\n" in text


def test_an_option_on_the_line_goes_before_the_environment(cli: Cli) -> None:
    assert "127.0.0.1:1" in cli.refusal("topic", "ls", "-b", "127.0.0.1:1", "--timeout", "0.2")
    several = f"127.0.0.1:1,{cli.bootstrap}"
    assert json.loads(cli.text("cluster", "brokers", "-b", several, "-o", "json"))["id"] == 1


def test_a_name_that_is_no_text_is_a_usage_error(cli: Cli) -> None:
    for words in (["topic", "describe"], ["topic", "create"], ["consume"], ["produce"]):
        assert "is not UTF-8" in cli.refusal(*words, "a\udcff", status=2)


def test_what_compaction_would_remove_is_shown_and_then_removed(cli: Cli) -> None:
    name = cli.topic(cleanup_policy="compact")
    lines = b"".join(b"%d:%d\n" % (number % 10, number) for number in range(100))
    cli.run("produce", name, "--key-separator", ":", stdin=lines)
    (would,) = cli.json("topic", "compact", name, "--dry-run")
    assert (would["topic"], would["partition"], would["dry_run"]) == (name, 0, True)
    assert would["removed_records"] == 90
    (done,) = cli.json("topic", "compact", name)
    assert (done["dry_run"], done["removed_records"]) == (False, 90)
    assert cli.text("topic", "compact", name).splitlines()[0].split() == [
        "PARTITION",
        "BYTES",
        "REMOVED-BYTES",
        "RECORDS",
    ]


def test_the_minimum_of_replicas_in_sync_can_be_altered(cli: Cli) -> None:
    name = cli.topic()
    assert cli.text("topic", "alter", name, "--min-insync", "1").startswith(f"altered topic {name}")
    assert "min_insync 3 of 1 replicas" in cli.refusal("topic", "alter", name, "--min-insync", "3")


def test_settings_take_units_and_are_stored_as_plain_numbers(cli, name: str) -> None:
    wanted = ("--config", "retention_ms=7d", "--config", "note.kept_ms=7d", "--timeout", "1m")
    cli.text("topic", "create", name, *wanted)
    cli.text("topic", "create", name, *wanted, "--exist-ok")
    (topic,) = cli.json("topic", "alter", name, "--config", "retention_bytes=1.5GiB")
    stored = [topic["config"][key] for key in ("retention_ms", "retention_bytes", "note.kept_ms")]
    assert stored == ["604800000", "1610612736", "7d"]
    assert "retention_ms" in cli.refusal("topic", "alter", name, "--config", "retention_ms=7MB")
