"""The shell shows who reads a topic, and how far behind they are."""

from __future__ import annotations

import os
import socket
from datetime import timedelta

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from tests.support.cli import Cli
from tests.support.waiting import block_until


@pytest.fixture
def own_cli(moved_clocks):
    with LocalCluster() as cluster:
        yield Cli(cluster.bootstrap)


@pytest.mark.new_interpreter
def test_readers_that_are_behind_are_named_with_their_lag_and_processes(own_cli: Cli, moved_clocks) -> None:
    cli = own_cli
    topic = cli.topic()
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        for _ in range(3):
            producer.send(topic, b"old")
        client.admin.alter_queue(topic, f"{topic}-queue")
        with client.consumer(topic, group=topic, commit="manual") as consumer:
            consumer.commit(consumer.poll(timeout=30)[0])
            member = cli.text("group", "describe", topic).splitlines()[-1].split()
        assert member[1:3] == [socket.gethostname(), str(os.getpid())]
        moved_clocks.sleep(timedelta(hours=2))

        def is_behind() -> bool:
            return [it.lag_records for it in client.admin.measure().groups if it.is_behind] == [2]

        block_until(is_behind)
    assert [topic, "2"] in [line.split()[:2] for line in cli.text("group", "list").splitlines()]
    assert cli.text("topic", "describe", topic).splitlines()[-2].split()[:3] == [topic, "group", "2"]
    status = cli.text("cluster", "status")
    assert f"group {topic} is 2 records and" in status
    assert f"queue {topic}-queue on {topic} is 3 messages and" in status
