"""The shell shows who reads a topic, and how far behind they are."""

from __future__ import annotations

import os
import socket
import time

import millpond.sync
from tests.support.cli import Cli
from tests.support.waiting import block_until


def test_readers_that_are_behind_are_named_with_their_lag_and_processes(cli: Cli) -> None:
    topic = cli.topic()
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        for _ in range(3):
            producer.send(topic, b"old", timestamp=round(1000 * (time.time() - 7200)))
        client.admin.alter_queue(topic, f"{topic}-queue")
        with client.consumer(topic, group=topic, commit="manual") as consumer:
            consumer.commit(consumer.poll(timeout=30)[0])
            member = cli.text("group", "describe", topic).splitlines()[-1].split()
        assert member[1:3] == [socket.gethostname(), str(os.getpid())]
        block_until(
            lambda: (topic, 2) in [(it.group, it.lag_records) for it in client.admin.measure().groups]
        )
    assert [topic, "2"] in [line.split()[:2] for line in cli.text("group", "list").splitlines()]
    assert cli.text("topic", "describe", topic).splitlines()[-2].split()[:3] == [topic, "group", "2"]
    status = cli.text("cluster", "status")
    assert f"group {topic} is 2 records and" in status
    assert f"queue {topic}-queue on {topic} is 3 messages and" in status
    cli.run("topic", "delete", topic)  # other tests read the status of this cluster
