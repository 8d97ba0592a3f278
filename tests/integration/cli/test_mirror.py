"""`millpond mirror` between two brokers. The drill of the manual has the usual course."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from tests.support.cli import DEADLINE_SECONDS, Cli
from tests.support.waiting import block_until


@contextmanager
def mirroring(standby: Cli, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    with standby.start("mirror", "run", "--every", "0.1", *words) as process:
        try:
            yield process
        finally:
            process.terminate()


def test_a_standby_is_followed_drained_into_and_reset() -> None:
    with LocalCluster() as first, LocalCluster() as second:
        east = Cli(first.bootstrap)
        west = Cli(second.bootstrap)
        topic = east.topic()
        east.run("produce", topic, stdin=b"one\ntwo\n")
        assert b"is a primary" in west.run("mirror", "status", "--max-age", "1h", status=3).stdout
        assert "not a standby" in west.refusal("mirror", "promote", "--drain")
        assert "the same cluster" in west.refusal("mirror", "run", "--from", west.bootstrap, status=4)

        with mirroring(west, "--from", east.bootstrap, "--rate", "10") as process:
            assert b"2 records to go" in process.stderr.readline()
            assert f"follows {east.bootstrap}, with 1 topic" in process.stdout.readline().decode()
            assert "has everything up to" in west.text("mirror", "status", "--max-age", "1h")
            assert b"--max-age" in west.run("mirror", "status", "--max-age", "0.000001", status=3).stderr
            with (
                millpond.sync.connect(east.bootstrap) as client,
                client.worker(topic, group="g", concurrency=1) as worker,
            ):
                while not (held := worker.poll(max_messages=1, timeout=1.0)):
                    pass
                said = west.run("mirror", "promote", "--drain", "--drain-timeout", "0").stdout.decode()
            assert process.wait(DEADLINE_SECONDS) == 4
            assert process.stdout.read() == b""
        assert f"runs again: {held[0].id} of {topic}" in said
        assert "writes were refused for" in said
        assert east.json("cluster", "status")[0]["role"] == "retired"
        assert f"its successor is {west.bootstrap}" in east.text("cluster", "status")

        assert "--force" in east.refusal("mirror", "reopen")
        east.text("mirror", "reopen", "--force")
        assert "mirror reset" in east.refusal("mirror", "run", "--from", west.bootstrap, status=4)
        assert f"would lose 1 topic, such as {topic}" in east.refusal("mirror", "reset")
        assert east.json("mirror", "reset", "--yes") == [{"role": "standby", "deleted_topics": 1}]
        assert "no recovery point yet" in east.text("mirror", "status")


def test_the_question_of_reset_names_who_uses_the_cluster() -> None:
    with LocalCluster() as cluster, cluster.sync_client() as client:
        east = Cli(cluster.bootstrap)
        topic = east.topic()
        east.run("produce", topic, stdin=b"one\n")
        with client.worker(topic, group="g") as worker, client.consumer(topic, group="readers") as member:
            block_until(lambda: worker.poll(timeout=0.5))
            block_until(lambda: member.poll(timeout=0.5))
            said = east.run("mirror", "reset", status=1).stderr.decode()
        assert re.search(f"in use by the worker .+ of {topic} in g, at ", said)
        assert re.search("in use by the member .+ of readers, at ", said)


def test_an_open_cluster_gets_no_copy_of_a_secured_one(tmp_path: Path) -> None:
    with LocalCluster(secure=True, config={"security.required": True}) as first, LocalCluster() as second:
        west, token, backups = Cli(second.bootstrap), f"{tmp_path}/token", f"{tmp_path}/backups"
        Path(token).write_text(first.admin_token)
        with first.sync_client() as client:
            client.admin.create_topic("salaries")
        words = ("--from", first.bootstrap, "--from-ca", first.ca, "--from-token-file", token)
        assert "security.required" in west.refusal("mirror", "run", *words, status=4)
        assert west.json("mirror", "status")[0]["role"] == "primary"

        Cli(first.bootstrap).run("backup", backups, "--ca", first.ca, "--token-file", token)
        for options in ((), ("--topic", "salaries", "--as", "copy"), ("--rights",)):
            assert "security.required" in west.refusal("restore", backups, *options)
        assert b"security.required" in west.run("restore", backups, "--dry-run").stderr

        first.stop(0)
        west.run("backup", f"{tmp_path}/stopped", "--data-dir", str(first.data_dir / "broker-1" / "data"))
        assert "security.required" in west.refusal("restore", f"{tmp_path}/stopped")
        assert west.json("topic", "list") == []


def test_a_mirror_waits_for_clusters_that_are_down_until_it_is_ended() -> None:
    with LocalCluster() as first, LocalCluster() as second:
        first.stop(0)
        second.stop(0)
        words = ("--from", first.bootstrap, "--timeout", "2", "-o", "json")
        with mirroring(Cli(second.bootstrap), *words) as process:
            assert b"the standby cannot be reached" in process.stderr.readline()
            second.restart(0)
            assert any(b"the source cannot be reached" in line for line in process.stderr)
            first.restart(0)
            assert json.loads(process.stdout.readline())["role"] == "standby"
            first.stop(0)
            told = next(line for line in process.stderr if b"no broker could be reached" in line)
            assert b"in the source" in told
        assert process.returncode == 143


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("run", "name the source"),
        ("run --from {b} --rate nan", "not a valid size"),
        ("promote --from {b}", "--from needs --drain"),
        ("promote --drain-timeout 1m", "--drain-timeout needs --drain"),
    ],
)
def test_wrong_options_are_refused(cli: Cli, words: str, said: str) -> None:
    assert said in cli.refusal("mirror", *words.format(b=cli.bootstrap).split(), status=2)
