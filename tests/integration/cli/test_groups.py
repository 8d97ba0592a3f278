"""`millpond group` and `millpond consume --group` against a real broker."""

from __future__ import annotations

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
        {"group": topic, "topic": topic, "partition": 0, "offset": 0, "dry_run": True}
    ]
    assert cli.text("consume", topic, "--group", topic) == ""
    assert cli.text(*reset, "--shift", "-1").split() == ["PARTITION", "OFFSET", "0", "2"]
    assert cli.text("consume", topic, "--group", topic) == "c\n"
    assert "one of --to and --shift" in cli.refusal(*reset, status=2)
    assert cli.text("group", "delete", topic) == f"deleted group {topic}\n"
    assert cli.refusal("group", "describe", topic) == (
        f"millpond: group {topic!r} does not exist; list them with: millpond group list"
    )
    both = ("consume", topic, "--group", topic, "--partition", "0")
    assert "--group excludes --partition" in cli.refusal(*both, status=2)
