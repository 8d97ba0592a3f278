"""`millpond group` and `millpond consume --group` against a real broker."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

import millpond.errors
import millpond.sync
from tests.support.cli import Cli, health_of
from tests.support.waiting import block_until


def test_a_group_continues_behind_what_was_printed(cli: Cli) -> None:
    """Also where that ends in the middle of a batch."""
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"a\nb\nc\nd\n")
    assert cli.text("consume", topic, "--group", topic, "--max-records", "3") == "a\nb\nc\n"
    (described,) = cli.json("group", "describe", topic)
    assert list(described) == ["group", "state", "epoch", "members", "offsets"]
    assert (described["group"], described["state"], described["members"]) == (topic, "empty", [])
    (offset,) = described["offsets"]
    assert offset.pop("lag_seconds") > 0
    assert offset == {"topic": topic, "partition": 0, "committed": 3, "log_end": 4, "lag_records": 1}
    assert cli.text("consume", topic, "--group", topic) == "d\n"
    assert cli.text("consume", topic, "--group", topic) == ""


def test_a_group_is_listed_moved_and_deleted(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"a\nb\nc\n")
    cli.run("consume", topic, "--group", topic)
    assert {"group": topic, "state": "empty", "members": 0} in cli.json("group", "list")
    assert topic in cli.text("group", "ls")
    reset = ("group", "reset-offsets", topic, "--topic", topic)
    assert cli.json(*reset, "--to", "beginning", "--dry-run") == [
        {"group": topic, "topic": topic, "partition": 0, "offset": 0, "dry_run": True, "old_offset": 3}
    ]
    assert cli.text("consume", topic, "--group", topic) == ""
    assert (
        cli.text(*reset, "--shift", "-1").split()
        == "PARTITION OFFSET OLD-OFFSET CHANGE 0 2 3 replays 1".split()
    )
    assert cli.text("consume", topic, "--group", topic) == "c\n"
    assert "one of --to and --shift" in cli.refusal(*reset, status=2)
    assert cli.text("group", "delete", topic) == f"deleted group {topic}\n"
    assert cli.refusal("group", "describe", topic) == (
        f"millpond: group {topic!r} does not exist; list them with: millpond group list"
    )
    both = ("consume", topic, "--group", topic, "--partition", "0")
    assert "--group excludes --partition" in cli.refusal(*both, status=2)


def test_a_reset_rejects_mistakes_and_says_what_it_leaves(cli: Cli) -> None:
    topic = cli.topic()
    reset = ("group", "reset-offsets", topic, "--topic", topic, "--to")
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        for priority in ("normal", "high"):
            producer.send(topic, b"read", priority=priority)
        with client.consumer(topic, group=topic, commit="manual") as consumer:
            next(consumer), next(consumer)
            consumer.commit()
            producer.send(topic, b"unread")
            preview = cli.run(*reset, "99", "--dry-run")
        client.admin.alter_queue(topic, "mailers", lease=60)
        assert b"skips 1\ndry run" in preview.stdout
        for note in ("99 is outside 1 partition", f"not reset: {topic}.high"):
            assert note in preview.stderr.decode()
        assert "the time 2023-11-14T22:13:20Z" in cli.refusal(*reset, "1700000000")
        assert "is in the future" in cli.refusal(*reset, "2200-01-01", status=2)
        assert "is a work queue" in cli.refusal(*reset[:2], "mailers", *reset[3:], "end")
        assert [each.committed for each in client.admin.describe_group(topic).offsets] == [1, 1]
        assert b"has no offsets in" in cli.run(*reset[:4], cli.topic(), "--to", "end").stderr


SINK = """
import asyncio, os, signal

def store(records):
    if any(record.value == "bad" for record in records):
        raise ValueError("no \\x1b[2J good")
    for record in records:
        print(record.value, flush=True)

async def stop(record):
    os.kill(os.getpid(), int(record.value))
    await asyncio.sleep(0.2)
    print("finished", record.offset, flush=True)

def set_aside(record, error):
    return "skip"
"""


@pytest.mark.everyday
def test_a_running_group_is_repaired_and_each_change_leaves_one_event(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sink.py").write_text(SINK)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"a\nbad\nb\n")
    record = (topic, "--topic", topic, "--partition", "0", "--offset", "1")
    words = ("--topic", topic, "--type", "str", "--batch", "10", "--retries", "0", "--http", "0")
    with cli.start("group", "run", topic, "sink:store", *words, directory=tmp_path) as member:
        assert member.stdout.readline() == b"a\n"
        block_until(lambda: "failure" in cli.json("group", "describe", topic)[0]["offsets"][0])
        shown = cli.text("group", "describe", topic)
        assert "ValueError: no " in shown
        assert "\x1b" not in shown
        assert f"millpond group skip {' '.join(record)}" in shown
        assert f"millpond consume {topic} --partition 0 --from 1 --max-records 1" in shown
        assert health_of(member) == (200, {"status": "ok", "troubles": []})
        for _ in range(2):
            assert cli.run("group", "skip", *record).stderr.count(b"unskip") == 0
        assert member.stdout.readline() == b"b\n"
        for _ in range(2):
            assert cli.json("group", "pause", topic) == [{"group": topic, "paused": True}]
        cli.run("group", "reset-offsets", topic, "--topic", topic, "--to", "beginning")
        (described,) = cli.json("group", "describe", topic)
        assert (described["state"], described["offsets"][0]["skipped"]) == ("paused", [1])
        cli.run("group", "resume", topic)
        assert [member.stdout.readline() for _ in range(2)] == [b"a\n", b"b\n"]
        member.send_signal(signal.SIGTERM)
        assert member.wait(timeout=30) == 143
    cli.run("group", "unskip", *record)

    def events() -> list[tuple[str, int | None]]:
        found = [
            it for it in cli.json("cluster", "events") if it["action"] and it["action"]["group"] == topic
        ]
        return [(it["kind"], it["action"]["offset"]) for it in found]

    block_until(lambda: ("record_unskipped", 1) in events())
    assert events()[:-1] == [
        ("record_skipped", 1),
        ("group_paused", None),
        ("group_reset", 0),
        ("group_resumed", None),
    ]
    assert f"{topic}-0 offset 1" in cli.text("cluster", "events", "--partitions", "--topic", topic)


def test_skip_and_unskip_point_out_a_record_that_is_probably_the_wrong_one(cli: Cli) -> None:
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"1\nbad\n3\n")

    def notes(action: str, offset: int) -> str:
        record = ("--topic", topic, "--partition", "0", "--offset", str(offset))
        return cli.run("group", action, topic, *record).stderr.decode()

    with (
        millpond.sync.connect(cli.bootstrap) as client,
        pytest.raises(millpond.errors.DeserializationError),
        client.consumer(topic, group=topic, value_deserializer=int) as consumer,
    ):
        list(consumer)
    block_until(lambda: "failure" in cli.json("group", "describe", topic)[0]["offsets"][0])
    where = f"{topic} --topic {topic} --partition 0"
    ahead = notes("skip", 2)
    assert f"{topic}-0 offset 1" in ahead
    assert f"group unskip {where} --offset 2" in ahead
    assert notes("unskip", 2) == ""
    assert f"group describe {topic}" in notes("unskip", 2)
    assert notes("skip", 1) == ""
    assert f"group unskip {where} --offset 0" in notes("skip", 0)
    assert f"group reset-offsets {where} --to 0" in notes("unskip", 0)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_lets_the_current_call_finish_and_commits_it(cli: Cli, tmp_path: Path, number: int) -> None:
    (tmp_path / "sink.py").write_text(SINK)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"%d\n" % number * 2)
    with cli.start("group", "run", topic, "sink:stop", "--topic", topic, directory=tmp_path) as member:
        assert member.stdout.read() == b"finished 0\n"
        assert member.wait(timeout=30) == 128 + number
    assert cli.json("group", "describe", topic)[0]["offsets"][0]["committed"] == 1


def test_a_run_without_follow_ends_after_on_error_has_skipped(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sink.py").write_text(SINK)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b'"bad"\n{\n"a"\n')
    words = ("--json", "--batch", "5", "--retries", "0", "--on-error", "sink:set_aside", "--no-follow")
    with cli.start(
        "group", "run", topic, "sink:store", "--topic", topic, *words, directory=tmp_path
    ) as member:
        assert (member.stdout.read(), member.wait(timeout=30)) == (b"a\n", 0)
