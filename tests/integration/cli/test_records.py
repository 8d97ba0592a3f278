"""`millpond produce` and `millpond consume` against a real broker: bytes in, the same bytes out."""

from __future__ import annotations

import gzip
import io
import json
import random
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.cli import Cli


def produced(cli: Cli, topic: str, stdin: bytes, *words: str) -> str:
    """What it said on stderr."""
    done = cli.run("produce", topic, *words, stdin=stdin)
    assert done.stdout == b""
    return done.stderr.decode()


def consumed(cli: Cli, topic: str, *words: str) -> bytes:
    done = cli.run("consume", topic, *words)
    assert done.stderr == b""
    return done.stdout


@pytest.mark.everyday
def test_lines_go_in_and_come_out_as_the_bytes_they_are(cli: Cli) -> None:
    topic = cli.topic()
    lines = [b"one", b"", b"\xff\x00\xfe", b"a\r", "ü\u2028x".encode(), b"last"]
    assert produced(cli, topic, b"\n".join(lines), "--input", "bytes") == "6 records acknowledged\n"
    assert consumed(cli, topic) == b"".join(line + b"\n" for line in lines)
    assert [
        partition["high_watermark"] for partition in cli.json("topic", "describe", topic)[0]["partitions"]
    ] == [6]


def test_a_sheet_is_sent_by_rows_and_the_command_names_its_columns(cli: Cli) -> None:
    topic, sheet = cli.topic(), b"id;name\r\n007;Ann\r\n"
    said = produced(cli, topic, sheet, "--input", "csv", "--key-field", "id")
    assert said == "1 record acknowledged; columns: 'id', 'name'\n"
    assert consumed(cli, topic, "--print", "key,value") == b'007\t{"id":"007","name":"Ann"}\n'
    ambiguous = b"city, state\tpeople\nReno, NV\t7\n"
    assert "--delimiter" in cli.refusal("produce", topic, "--input", "csv", stdin=ambiguous)
    assert "'city, state', 'people'" in produced(
        cli, topic, ambiguous, "--input", "csv", "--delimiter", "\\t"
    )
    assert len(cli.json("consume", topic)) == 2


def test_empty_input_sends_no_record_and_succeeds(cli: Cli) -> None:
    topic = cli.topic()
    assert produced(cli, topic, b"") == "0 records acknowledged\n"
    assert consumed(cli, topic) == b""
    assert cli.json("consume", topic) == []


def test_a_file_can_be_named_and_a_lone_newline_is_an_empty_record(cli: Cli, tmp_path: Path) -> None:
    topic = cli.topic()
    path = tmp_path / "input"
    path.write_bytes(b"\n")
    assert cli.run("produce", topic, str(path)).stderr == b"1 record acknowledged\n"
    assert cli.run("produce", topic, "-", stdin=b"x").stderr == b"1 record acknowledged\n"
    assert consumed(cli, topic) == b"\nx\n"


def test_keys_headers_and_the_time_are_kept(cli: Cli) -> None:
    topic = cli.topic()
    produced(cli, topic, b"k:v:w\n:e\n", "--key-separator", ":", "--header", "a=1", "--header", "a=2")
    produced(cli, topic, b"v\n", "--key", "fixed", "--header", "b=\udcff")
    first, second, third = cli.json("consume", topic)
    assert (first["key"], first["value"], first["headers"]) == ("k", "v:w", [["a", "1"], ["a", "2"]])
    assert (second["key"], second["value"]) == ("", "e")
    assert (third["key"], third["value"], third["headers"]) == ("fixed", "v", {"b": {"base64": "/w=="}})
    assert [record["offset"] for record in (first, second, third)] == [0, 1, 2]
    assert third["timestamp"] > 1_700_000_000_000
    plain = consumed(cli, topic, "--print", "offset,key,value", "--max-records", "2")
    assert plain == b"0\tk\tv:w\n1\t\te\n"


def test_a_key_goes_to_one_partition_and_partition_says_which(cli: Cli) -> None:
    topic = cli.topic(partitions=4)
    produced(cli, topic, b"".join(b"k%d:%d\n" % (n % 7, n) for n in range(700)), "--key-separator", ":")
    of_key: dict[str, set[int]] = {}
    order: dict[str, list[int]] = {}
    for record in cli.json("consume", topic):
        of_key.setdefault(record["key"], set()).add(record["partition"])
        order.setdefault(record["key"], []).append(int(record["value"]))
    assert all(len(partitions) == 1 for partitions in of_key.values())
    assert all(values == sorted(values) and len(values) == 100 for values in order.values())
    produced(cli, topic, b"x\ny\n", "--partition", "3")
    assert consumed(cli, topic, "--partition", "3").endswith(b"x\ny\n")
    assert b"x" not in consumed(cli, topic, "--partition", "0", "--partition", "1", "--partition", "2")


RECORDS: list[dict[str, Any]] = [
    {"key": None, "value": "v", "headers": {}, "timestamp": 1_700_000_000_000},
    {"key": "k", "value": None, "headers": {"h": "1"}, "timestamp": 1_700_000_000_001},
    {
        "key": {"base64": "/w=="},
        "value": {"base64": "AP8="},
        "headers": {"h": {"base64": "gA=="}},
        "timestamp": 5,
    },
    {"key": "", "value": "", "headers": [["h", "1"], ["g", "2"], ["h", "3"]], "timestamp": 1_700_000_000_000},
    {"key": "ключ", "value": 'line\nbreak\t\u2028\u0000"', "headers": {"имя": "x"}, "timestamp": 0},
]


@pytest.mark.parametrize("compression", ["none", "gzip", "lz4", "zstd"])
def test_json_makes_the_round_trip_whole(cli: Cli, compression: str) -> None:
    first, second = cli.topic(retention_ms=-1), cli.topic(retention_ms=-1)  # the records are old
    lines = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS).encode()
    assert produced(cli, first, lines, "--input", "json") == "5 records acknowledged\n"
    out = consumed(cli, first, "-o", "json")
    assert [
        {name: record[name] for name in RECORDS[0]} for record in map(json.loads, out.splitlines())
    ] == RECORDS
    produced(cli, second, out, "--input", "json", "--compression", compression)
    assert consumed(cli, second, "-o", "json").replace(second.encode(), first.encode()) == out


def test_bad_json_names_the_line_and_what_stands_before_it_is_sent(cli: Cli) -> None:
    topic = cli.topic()
    line = cli.refusal(
        "produce", topic, "--input", "json", stdin=b'{"value": "a"}\n{"value": "b"}\n{"value"}\n'
    )
    assert line.startswith("millpond: line 3 is not JSON: ")
    assert line.endswith("; 2 records acknowledged")
    assert consumed(cli, topic) == b"a\nb\n"
    line = cli.refusal("produce", topic, "--key-separator", ":", stdin=b"a:b\n\nx\n")
    assert line == "millpond: line 3 has no separator ':' between key and value; 1 record acknowledged"


def test_the_summary_in_json_is_one_object(cli: Cli) -> None:
    topic = cli.topic()
    done = cli.run("produce", topic, "-o", "json", stdin=b"abc\nd\n")
    assert done.stderr == b""
    (summary,) = map(json.loads, done.stdout.splitlines())
    assert summary.pop("seconds") >= 0
    assert summary == {"topic": topic, "sent": 2, "acknowledged": 2, "bytes": 4}


@pytest.mark.parametrize("acks", ["leader", "none"])
def test_weaker_acknowledgements_say_what_they_are(cli: Cli, acks: str) -> None:
    topic = cli.topic()
    said = produced(cli, topic, b"a\nb\n", "--acks", acks)
    assert (
        said
        == {
            "leader": "2 records acknowledged\n",
            "none": "2 records sent; --acks none does not wait for acknowledgements\n",
        }[acks]
    )
    assert consumed(cli, topic, "--follow", "--max-records", "2") == b"a\nb\n"


def test_a_topic_is_never_made_by_the_way(cli: Cli) -> None:
    for words in (["produce", "nowhere"], ["consume", "nowhere"], ["consume", "nowhere", "--follow"]):
        assert "create it with: millpond topic create nowhere" in cli.refusal(*words, stdin=b"x\n")
    topic = cli.topic()
    for words in (["produce", topic, "--partition", "1"], ["consume", topic, "--partition", "1"]):
        assert "has no partition 1; it has 1" in cli.refusal(*words, stdin=b"x\n")
    assert "nowhere" not in cli.text("topic", "ls")


def test_a_record_that_is_too_large_is_refused_by_size_and_the_others_count(cli: Cli) -> None:
    topic = cli.topic(record_bytes_max=1000)
    line = cli.refusal("produce", topic, stdin=b"a\n" + b"x" * 2000 + b"\nb\n")
    assert "1000 allowed" in line.replace(",", "")
    assert "--config record_bytes_max=N" in line
    assert line.startswith("millpond: line 2 is too large: ")
    assert line.endswith("; 1 record acknowledged")
    assert consumed(cli, topic) == b"a\n"


def test_a_record_that_the_broker_refuses_is_named_and_the_others_are_delivered(cli: Cli) -> None:
    topic = cli.topic()
    now = int(time.time() * 1000)
    lines = [{"value": str(number), "timestamp": now} for number in range(5)]
    lines[2]["timestamp"] = now + 7_200_000
    line = cli.refusal(
        "produce",
        topic,
        "--input",
        "json",
        stdin=b"".join(json.dumps(line).encode() + b"\n" for line in lines),
    )
    assert line.startswith("millpond: line 3 was refused: timestamp ")
    assert line.endswith("; everything else up to line 5 was sent: resume after it; 4 records acknowledged")
    assert consumed(cli, topic) == b"0\n1\n3\n4\n"


def test_consume_begins_at_the_given_position(cli: Cli) -> None:
    topic = cli.topic(retention_ms=-1)
    lines = "".join(json.dumps({"value": str(n), "timestamp": 1_000 * n}) + "\n" for n in range(10))
    produced(cli, topic, lines.encode(), "--input", "json")
    assert consumed(cli, topic, "--from", "8") == b"8\n9\n"
    assert consumed(cli, topic, "--from", "beginning", "--max-records", "2") == b"0\n1\n"
    assert consumed(cli, topic, "--max-records", "0") == b""
    assert consumed(cli, topic, "--from", "end", "--no-follow") == b""
    assert b"add --follow to wait" in cli.run("consume", topic, "--from", "end").stderr
    assert consumed(cli, topic, "--from", "1970-01-01T00:00:06.5Z") == b"7\n8\n9\n"
    assert consumed(cli, topic, "--from", "-1h") == b""
    assert cli.json("topic", "trim", topic, "--before", "1970-01-01T00:00:08Z") == [
        {"topic": topic, "partition": 0, "log_start": 8, "deleted": 8, "remaining": 2, "dry_run": False}
    ]
    assert consumed(cli, topic) == b"8\n9\n"
    assert (
        cli.text("topic", "trim", topic, "--before", "end")
        == "PARTITION  LOG-START  DELETED  REMAINING\n        0         10        2          0\n"
    )


def test_a_large_input_streams_through_whole_and_in_order(cli: Cli, tmp_path: Path) -> None:
    topic = cli.topic()
    source = random.Random(7)
    path = tmp_path / "input"
    with path.open("wb") as file:
        for _ in range(40):
            data = source.randbytes(1 << 18)
            file.write(data.replace(b"\x07", b"\n") + b"\n")
    size = path.stat().st_size
    (summary,) = map(
        json.loads, cli.run("produce", topic, str(path), "--input", "bytes", "-o", "json").stdout.splitlines()
    )
    assert summary["bytes"] + summary["acknowledged"] == size
    assert consumed(cli, topic) == path.read_bytes()


def test_a_file_goes_in_as_one_record_and_comes_out_byte_for_byte(cli: Cli, tmp_path: Path) -> None:
    topic = cli.topic()
    path = tmp_path / "--größe"  # a name like an option's, and not ASCII
    path.write_bytes(b"a\nb\0c\r\n\xff")
    assert (
        produced(cli, topic, b"", "--input", "file", "--key", "k", "--", str(path))
        == "1 record acknowledged\n"
    )
    assert consumed(cli, topic, "--exact") == path.read_bytes()
    assert consumed(cli, topic, "--exact", "--print", "key") == b"k"
    assert "--exact" in cli.refusal("consume", topic, "--exact", "-o", "json", status=2)
    assert "is a directory" in cli.refusal("produce", topic, str(tmp_path), status=2)


def test_files_from_windows_are_read_as_text(cli: Cli) -> None:
    topic = cli.topic()
    produced(cli, topic, "k:ü\r\n\r\nk:2\r\n".encode("utf-16"), "--key-separator", ":")
    produced(
        cli, topic, b"\xef\xbb\xbf" + b'[{"value": "json", "headers": {"h": null}}]\n', "--input", "json"
    )
    produced(cli, topic, b"kept\r\n", "--input", "bytes")
    assert produced(cli, topic, b"gone\r\n") == "1 record acknowledged\n"
    found = [(record["key"], record["value"], record["headers"]) for record in cli.json("consume", topic)]
    assert found[:2] == [("k", "ü", {}), ("k", "2", {})]
    assert found[2:] == [(None, "json", {"h": ""}), (None, "kept\r", {}), (None, "gone", {})]


def test_a_compressed_file_is_refused_before_anything_is_sent(cli: Cli) -> None:
    topic = cli.topic()
    line = cli.refusal("produce", topic, stdin=gzip.compress(b"a\nb\n"))
    assert "--input bytes" in line
    assert consumed(cli, topic) == b""


def test_a_parquet_file_is_rejected_unless_it_is_sent_as_one_record(cli: Cli) -> None:
    polars = pytest.importorskip("polars")
    polars.DataFrame({"id": range(20)}).write_parquet(file := io.BytesIO())
    topic = cli.topic()
    assert "--input file" in cli.refusal("produce", topic, stdin=file.getvalue())
    assert consumed(cli, topic) == b""
    produced(cli, topic, file.getvalue(), "--input", "file")
    assert consumed(cli, topic) == file.getvalue() + b"\n"


def test_reading_stops_before_an_offset_or_a_time(cli: Cli) -> None:
    topic = cli.topic(partitions=2, retention_ms=-1)
    start_ms = 1_700_000_000_000
    for partition, count in ((0, 6), (1, 2)):
        lines = "\n".join(
            json.dumps({"value": str(n), "timestamp": start_ms + 1000 * n}) for n in range(count)
        )
        produced(cli, topic, lines.encode(), "--input", "json", "--partition", str(partition))
    both = ("--partition", "0", "--partition", "1")
    assert sorted(consumed(cli, topic, "--until", "3").split()) == [b"0", b"0", b"1", b"1", b"2"]
    assert consumed(cli, topic, *both, "--from", "2", "--until", "4") == b"2\n3\n"
    assert consumed(cli, topic, "--until", "0") == b""
    assert consumed(cli, topic, *both[:2], "--from", "4", "--until", "2030-01-01") == b"4\n5\n"
    # A timestamp as the command prints it is a time.
    printed = consumed(cli, topic, "--partition", "0", "--print", "timestamp").split()[3].decode()
    assert consumed(cli, topic, "--partition", "0", "--from", printed) == b"3\n4\n5\n"
    assert consumed(cli, topic, "--partition", "0", "--until", printed, "--max-records", "2") == b"0\n1\n"
    # Seconds are an offset that no partition has, and the command says how they are written as a time.
    for number in ("1700000002", "1700000002000000"):
        assert "2023-11-14T22:13:22Z" in cli.refusal("consume", topic, "--from", number)
        everything = cli.run("consume", topic, "--until", number)
        assert everything.stdout.count(b"\n") == 8
        assert everything.stderr.count(b"2023-11-14T22:13:22Z") == 1
    assert "--until and --follow exclude each other" in cli.refusal(
        "consume", topic, "--follow", "--until", "3", status=2
    )


def test_yaml_has_the_same_objects_as_json(cli: Cli) -> None:
    topic = cli.topic()
    (summary,) = yaml.safe_load_all(
        cli.run(
            "produce", topic, "--input", "bytes", "-o", "yaml", stdin="ü\n\xff\n".encode("latin-1")
        ).stdout
    )
    assert summary["acknowledged"] == 2
    for words in (
        ["consume", topic],
        ["topic", "describe", topic],
        ["topic", "list"],
    ):
        assert list(yaml.safe_load_all(cli.text(*words, "-o", "yaml"))) == cli.json(*words)
    (as_yaml,) = yaml.safe_load_all(cli.text("cluster", "brokers", "-o", "yaml"))
    (as_json,) = cli.json("cluster", "brokers")
    assert as_yaml.keys() == as_json.keys()
    assert as_yaml | {name: as_json[name] for name in ("cpu", "loop_lag_seconds")} == as_json


def test_records_can_have_a_priority_and_a_time_to_live(cli: Cli) -> None:
    topic = cli.topic()
    before = time.time()
    produced(cli, topic, b"news\n", "--priority", "low", "--ttl", "90")
    assert consumed(cli, topic) == b"news\n"
    (record,) = cli.json("consume", f"{topic}.low")
    assert record["value"] == "news"
    assert 90 <= int(dict(record["headers"])["millpond-expires"]) / 1000 - before < 90 + 60
    assert cli.run("produce", topic, "--ttl", "0", stdin=b"x", status=2).stdout == b""


def test_the_last_records_are_those_of_all_partitions_in_the_order_of_time(cli: Cli, cluster, name) -> None:
    with cluster.sync_client() as client:
        client.admin.create_topic(name, partitions=3)
        assert consumed(cli, name, "--last", "10") == b""
        start_ms = round(1000 * time.time())
        with client.producer() as producer:
            for number in range(30):
                producer.send(
                    name, b"%d" % number, partition=int(number % 5 == 0), timestamp=start_ms + number
                )
        with client.producer(transactional_id=name) as producer, suppress(KeyError), producer.transaction():
            for _ in range(50):  # a gap at the end, which is longer than what is asked for
                producer.send(name, b"aborted", partition=0)
            producer.flush()
            raise KeyError
        assert consumed(cli, name, "--last", "10").split() == [b"%d" % number for number in range(20, 30)]
        assert consumed(cli, name, "--last", "2", "--partition", "1") == b"20\n25\n"
        assert len(consumed(cli, name, "--last", "100").split()) == 30
        with cli.start("consume", name, "--last", "1", "--follow") as following:
            try:
                assert following.stdout.readline() == b"29\n"
                produced(cli, name, b"new\n")
                assert following.stdout.readline() == b"new\n"
            finally:
                following.terminate()


def test_a_search_prints_and_counts_only_matching_records(cli):
    topic = cli.topic()
    lines = [
        f'k{n % 10}|{{"n": {n}, "state": "{"Failed" if n % 50 == 1 else "done"}"}}\n' for n in range(200)
    ]
    produced(cli, topic, "".join(lines).encode(), "--key-separator", "|", "--partition", "0")

    def found(*options):
        return [json.loads(line)["n"] for line in cli.text("consume", topic, *options).splitlines()]

    assert found("--key", "k7") == list(range(7, 200, 10))
    assert found("--field", "state=failed") == found("--contains", "FAIL") == [1, 51, 101, 151]
    assert found("--key", "k1", "--field", "state=failed", "--field", "n=51") == [51]
    assert found("--contains", "fail", "--max-records", "2") == [1, 51]
    assert found("--contains", "fail", "--last", "2") == [101, 151]
