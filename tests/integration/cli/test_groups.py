"""`millpond group` and `millpond consume --group` against a real broker."""

from __future__ import annotations

import millpond.sync
from tests.support.cli import Cli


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
        for note in ("99 is outside 1 partition", f"not reset: {topic}.high", "1 active member"):
            assert note in preview.stderr.decode()
        assert "the time 2023-11-14T22:13:20Z" in cli.refusal(*reset, "1700000000")
        assert "is in the future" in cli.refusal(*reset, "2200-01-01", status=2)
        assert "is a work queue" in cli.refusal(*reset[:2], "mailers", *reset[3:], "end")
        assert [each.committed for each in client.admin.describe_group(topic).offsets] == [1, 1]
        assert b"has no offsets in" in cli.run(*reset[:4], cli.topic(), "--to", "end").stderr
