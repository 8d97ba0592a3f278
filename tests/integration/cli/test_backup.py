"""`millpond backup`, `millpond restore` and `millpond cluster rebalance` against a real broker."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

import millpond.sync
from millpond.errors import (
    CorruptBatch,
    DirectoryInUse,
    InvalidConfig,
    InvalidRequest,
    NotADataDirectory,
    TopicExists,
)
from tests.support.cli import Cli
from tests.support.reported import facts_of, numbers_in, options_in


def misused(cli: Cli, *words: str) -> set[str]:
    """Return the options that a command names in its usage error."""
    return options_in(cli.refusal(*words, status=2))


def test_a_topic_is_backed_up_deleted_and_restored(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(partitions=1), str(tmp_path / "backup")
    cli.run("produce", topic, stdin=b"one\ntwo\n")
    said = cli.text("backup", where, "--topic", topic, "--dry-run")
    assert numbers_in(said) == [0, 0, 1, 2, 2]
    (planned,) = cli.json("backup", where, "--topic", topic, "--dry-run")
    expected = {"dry_run": True, "topics": 1, "records": 2, "new_records": 2, "groups": 0, "queues": 0}
    assert planned.items() >= expected.items()
    assert not Path(where).exists()
    (saved,) = cli.json("backup", where, "--topic", topic)
    assert (saved["records"], saved["new_records"], saved["notes"]) == (2, 2, [])
    (listed,) = cli.json("restore", where, "--list")
    assert listed.pop("cluster") in cli.text("restore", where, "--list").split()
    assert listed == {"snapshot": saved["id"], "topics": 1, "records": 2, "missing": []}

    assert facts_of(TopicExists, cli.refusal("restore", where)) == {"topic": repr(topic)}
    assert "'other'" in cli.refusal("restore", where, "--topic", "other")
    cli.run("topic", "delete", topic)
    assert numbers_in(cli.text("restore", where, "--topic", topic)) == [0, 0, 0, 1, 2]
    assert cli.text("consume", topic, "--no-follow") == "one\ntwo\n"
    (restored,) = cli.json("restore", where, "--topic", topic, "--as", f"{topic}-old")
    expected = {"dry_run": False, "topics": 1, "records": 2, "groups": 0, "queues": 0, "scheduled": 0}
    assert restored.items() >= expected.items()
    assert cli.text("consume", f"{topic}-old", "--no-follow") == "one\ntwo\n"
    assert misused(cli, "restore", where, "--as", "other") == {"--as", "--topic"}
    assert misused(cli, "restore", where, "--rights", "--topic", topic) >= {"--rights", "--topic"}


def test_a_deleted_user_comes_back_only_when_rights_are_asked_for(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(), str(tmp_path)
    with millpond.sync.connect(cli.bootstrap) as client:
        client.admin.create_user(topic, "a long password")
        cli.run("backup", where, "--topic", topic)
        client.admin.delete_user(topic)
        (planned,) = cli.json("restore", where, "--rights", "--dry-run")
        assert (planned["dry_run"], planned["added"]) == (True, [f"user {topic}"])
        (would,) = cli.text("restore", where, "--rights", "--dry-run").splitlines()
        (did,) = cli.text("restore", where, "--rights").splitlines()
        assert (topic in would, topic in did) == (True, True)
        assert would != did
        client.admin.delete_user(topic)


def test_a_file_url_is_a_directory_with_its_modes_and_memory_is_refused(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(), tmp_path / "with space"
    cli.run("produce", topic, stdin=b"a card number\n")
    cli.run("backup", where.as_uri(), "--topic", topic)
    assert {path.stat().st_mode & 0o777 for path in (where, *where.rglob("*"))} == {0o700, 0o600}
    with (where / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        locked = facts_of(DirectoryInUse, cli.refusal("backup", where.as_uri(), "--topic", topic))
        assert locked["path"] in (str(where), where.as_uri())
    for url, named in ("memory:///", "memory://"), ("file://backups/today", "file://backups/today"):
        said = cli.refusal("backup", url)
        assert facts_of(InvalidConfig, said)["key"] == "URL"
        assert named in said


def test_places_without_a_backup_are_refused_in_one_line(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "letter").touch()
    places = ("restore", tmp_path / "none"), ("backup", tmp_path), ("restore", tmp_path / "empty")
    refusals = [facts_of(NotADataDirectory, cli.refusal(command, str(path))) for command, path in places]
    assert [each["path"] for each in refusals] == [str(path) for _, path in places]
    assert len({each["reason"] for each in refusals}) == 3
    assert "empty" in refusals[1]["reason"], "it names a file that is in the way"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["empty", "letter"]


def test_a_broker_alone_has_nothing_to_rebalance(cli: Cli) -> None:
    cli.topic()
    assert cli.json("cluster", "rebalance", "--dry-run") == []
    assert cli.json("cluster", "rebalance", "--cancel") == []
    refused = facts_of(InvalidRequest, cli.refusal("cluster", "rebalance", "--replicas", "3"))
    assert numbers_in(refused["reason"]) == [1, 3], "one broker for three replicas"


def test_a_damaged_backup_is_refused_in_one_line(cli: Cli, tmp_path: Path) -> None:
    """Its files are read by a task group, whose failure is no interrupt."""
    topic = cli.topic(partitions=1)
    cli.run("produce", topic, stdin=b"one\n")
    cli.run("backup", str(tmp_path), "--topic", topic)
    files = list((tmp_path / "files").iterdir())
    for file in files:
        file.write_bytes(bytes(file.stat().st_size))
    refused = facts_of(CorruptBatch, cli.refusal("restore", str(tmp_path), "--dry-run"))
    assert any(file.name in refused["reason"] for file in files)


def test_backups_end_if_they_keep_failing(cli: Cli, tmp_path: Path) -> None:
    topic = cli.topic(partitions=1)
    words = ("backup", str(tmp_path), "--topic", topic, "--every", "1s", "-o", "json")
    with cli.start(*words) as process, millpond.sync.connect(cli.bootstrap) as client:
        try:
            assert json.loads(process.stdout.readline())["topics"] == 1
            client.admin.delete_topic(topic)
            assert process.wait(60) == 1
        finally:
            process.terminate()


def test_backups_repeat_and_outlast_a_failure(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(partitions=1), str(tmp_path)
    assert misused(cli, "backup", where, "--every", "1m", "--dry-run") == {"--every", "--dry-run"}
    assert misused(cli, "backup", "x", "--every", "1m", "--data-dir", where) == {"--every", "--data-dir"}
    assert misused(cli, "backup", where, "--every", "0") == {"--every"}
    assert "missing" in cli.refusal("backup", where, "--every", "1m", "--topic", "missing")
    words = ("backup", where, "--topic", topic, "--every", "2s", "--keep", "1", "-o", "json")
    with cli.start(*words) as process, millpond.sync.connect(cli.bootstrap) as client:
        try:
            assert json.loads(process.stdout.readline())["topics"] == 1
            client.admin.delete_topic(topic)
            assert any(topic.encode() in line for line in process.stderr)
            client.admin.create_topic(topic, partitions=1)
            cli.run("produce", topic, stdin=b"one\n")
            assert any(json.loads(line)["records"] == 1 for line in process.stdout)
        finally:
            process.terminate()
    assert process.returncode == 143
    assert cli.json("restore", where, "--list")[-1]["records"] == 1
    assert not list((tmp_path / "snapshots").glob("000001-*"))
