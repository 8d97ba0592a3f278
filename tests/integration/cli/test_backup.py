"""`millpond backup`, `millpond restore` and `millpond cluster rebalance` against a real broker."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

import millpond.sync
from tests.support.cli import Cli


def test_a_topic_is_backed_up_deleted_and_restored(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(partitions=1), str(tmp_path / "backup")
    cli.run("produce", topic, stdin=b"one\ntwo\n")
    said = cli.text("backup", where, "--topic", topic, "--dry-run")
    assert said == "would save 1 topic with 2 records, of which 2 are new; 0 groups, 0 queues\n"
    assert not Path(where).exists()
    (saved,) = cli.json("backup", where, "--topic", topic)
    assert (saved["records"], saved["new_records"], saved["notes"]) == (2, 2, [])
    (listed,) = cli.json("restore", where, "--list")
    assert listed.pop("cluster") in cli.text("restore", where, "--list").split()
    assert listed == {"snapshot": saved["id"], "topics": 1, "records": 2, "missing": []}

    assert "already exists" in cli.refusal("restore", where)
    assert "no snapshot has the topic 'other'" in cli.refusal("restore", where, "--topic", "other")
    cli.run("topic", "delete", topic)
    assert cli.text("restore", where, "--topic", topic) == (
        "restored 1 topic with 2 records, 0 groups, 0 queues, 0 scheduled messages\n"
    )
    assert cli.text("consume", topic, "--no-follow") == "one\ntwo\n"
    cli.run("restore", where, "--topic", topic, "--as", f"{topic}-old")
    assert cli.text("consume", f"{topic}-old", "--no-follow") == "one\ntwo\n"
    assert "exactly one --topic" in cli.refusal("restore", where, "--as", "other", status=2)
    assert "do not go together" in cli.refusal("restore", where, "--rights", "--topic", topic, status=2)


def test_a_deleted_user_comes_back_only_when_rights_are_asked_for(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(), str(tmp_path)
    with millpond.sync.connect(cli.bootstrap) as client:
        client.admin.create_user(topic, "a long password")
        cli.run("backup", where, "--topic", topic)
        client.admin.delete_user(topic)
        assert cli.text("restore", where, "--rights", "--dry-run") == f"would restore user {topic}\n"
        assert cli.text("restore", where, "--rights") == f"restored user {topic}\n"
        client.admin.delete_user(topic)


def test_a_file_url_is_a_directory_with_its_modes_and_memory_is_refused(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(), tmp_path / "with space"
    cli.run("produce", topic, stdin=b"a card number\n")
    cli.run("backup", where.as_uri(), "--topic", topic)
    assert {path.stat().st_mode & 0o777 for path in (where, *where.rglob("*"))} == {0o700, 0o600}
    with (where / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "in use" in cli.refusal("backup", where.as_uri(), "--topic", topic)
    assert "keeps nothing" in cli.refusal("backup", "memory:///")
    assert "names a host" in cli.refusal("backup", "file://backups/today")


def test_places_without_a_backup_are_refused_in_one_line(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "letter").touch()
    assert "there is no such directory" in cli.refusal("restore", str(tmp_path / "none"))
    assert "other files, such as" in cli.refusal("backup", str(tmp_path))
    assert "does not have a snapshot" in cli.refusal("restore", str(tmp_path / "empty"))


def test_a_broker_alone_has_nothing_to_rebalance(cli: Cli) -> None:
    cli.topic()
    assert cli.json("cluster", "rebalance", "--dry-run") == []
    assert cli.json("cluster", "rebalance", "--cancel") == []
    assert "3 replicas need as many brokers" in cli.refusal("cluster", "rebalance", "--replicas", "3")


def test_a_damaged_backup_is_refused_in_one_line(cli: Cli, tmp_path: Path) -> None:
    """Its files are read by a task group, whose failure is no interrupt."""
    topic = cli.topic(partitions=1)
    cli.run("produce", topic, stdin=b"one\n")
    cli.run("backup", str(tmp_path), "--topic", topic)
    for file in (tmp_path / "files").iterdir():
        file.write_bytes(bytes(file.stat().st_size))
    assert "is damaged" in cli.refusal("restore", str(tmp_path), "--dry-run")


def test_backups_repeat_and_outlast_a_failure(cli: Cli, tmp_path: Path) -> None:
    topic, where = cli.topic(partitions=1), str(tmp_path)
    assert "do not go together" in cli.refusal("backup", where, "--every", "1m", "--dry-run", status=2)
    assert "do not go together" in cli.refusal("backup", "x", "--every", "1m", "--data-dir", where, status=2)
    assert "--every" in cli.refusal("backup", where, "--every", "0", status=2)
    assert "missing" in cli.refusal("backup", where, "--every", "1m", "--topic", "missing")
    words = ("backup", where, "--topic", topic, "--every", "1s", "--keep", "1", "-o", "json")
    with cli.start(*words) as process, millpond.sync.connect(cli.bootstrap) as client:
        try:
            assert json.loads(process.stdout.readline())["topics"] == 1
            client.admin.delete_topic(topic)
            assert any(b"this backup has failed" in line for line in process.stderr)
            client.admin.create_topic(topic, partitions=1)
            cli.run("produce", topic, stdin=b"one\n")
            assert any(json.loads(line)["records"] == 1 for line in process.stdout)
        finally:
            process.terminate()
    assert process.returncode == 143
    assert cli.json("restore", where, "--list")[-1]["records"] == 1
    assert not list((tmp_path / "snapshots").glob("000001-*"))
