"""Clients of the last release meet a topic that grows in order (rules 82 and 85)."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from millpond.errors import InvalidRequest
from millpond.gateways import view_of
from millpond.testing import LocalCluster
from millpond.wire.partitioner import partition_for
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.proofs

KEYS = [b"key-%d" % number for number in range(20)]
PRODUCER = """
import millpond.sync
from millpond.errors import InvalidRecord
keys = [b"key-%d" % number for number in range(20)]
with millpond.sync.connect() as client, client.producer(linger=60, delivery_timeout=120) as producer:
    for value in b"before", b"during", b"after":
        deliveries = [producer.enqueue("trips", value, key=key) for key in keys]
        if value == b"during":
            print(flush=True)
            input()
        try:
            producer.flush()
        except Exception:  # each delivery has its own error
            pass
        for key, delivery in zip(keys, deliveries):
            try:
                delivery.result()
                print(key.decode(), value.decode(), file=open("acknowledged", "a"))
            except InvalidRecord:
                pass
"""
MEMBER = """
import millpond.sync
with millpond.sync.connect() as client, client.consumer("trips", group="g") as consumer:
    print(flush=True)
    input()
"""


@pytest.fixture
def broker() -> Iterator[LocalCluster]:
    with LocalCluster() as found:
        yield found


@pytest.fixture
def released(broker, tmp_path):
    """Starts the Python of the last release with some arguments."""
    extract_source(RELEASED[-1], tmp_path)
    path = os.pathsep.join(str(tmp_path / source) for source in SOURCES)
    variables = {"PYTHONPATH": path, "MILLPOND_BOOTSTRAP": broker.bootstrap}
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)

    @contextmanager
    def start(*arguments: str) -> Iterator[subprocess.Popen[str]]:
        command = sys.executable, "-P", *arguments
        with subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | variables, text=True, **pipes
        ) as process:
            try:
                yield process
                process.communicate("\n", WAIT_SECONDS)
                assert process.returncode == 0
            finally:
                process.kill()

    return start


def test_a_released_producer_misplaces_no_key_and_a_released_member_needs_the_option(
    broker, released, tmp_path
) -> None:
    with broker.sync_client() as client:
        client.admin.create_topic("trips", partitions=1)
        with released("-c", PRODUCER) as producer:
            assert producer.stdout.readline()
            client.admin.alter_topic("trips", partitions=4)
        with client.consumer("trips", stop="end") as consumer:
            records = list(consumer)
        acknowledged = (tmp_path / "acknowledged").read_bytes().splitlines()
        assert sorted(b"%s %s" % (it.key, it.value) for it in records) == sorted(acknowledged)
        assert {it.key for it in records if it.value == b"after"} == set(KEYS)
        assert all(it.partition == partition_for(it.key, 4) for it in records if it.value != b"before")

        with released("-c", MEMBER) as member:
            assert member.stdout.readline()
            with pytest.raises(InvalidRequest):
                client.admin.alter_topic("trips", partitions=8)


async def test_the_released_commands_keep_the_cuts(broker, released, tmp_path) -> None:
    def run(*arguments: str) -> None:
        with released("-m", "millpond", *arguments):
            pass

    async with broker.client() as client, client.producer() as producer:
        await client.admin.create_topic("trips", partitions=1)
        await producer.send_many("trips", [b"x"] * len(KEYS), keys=KEYS)
        await client.admin.alter_topic("trips", partitions=4)
        (tmp_path / "topics.yaml").write_text(
            "topics: {trips: {partitions: 4, config: {retention_ms: 99999999999}}}"
        )
        run("topic", "describe", "trips")
        run("apply", "topics.yaml", "--prune")
        run("backup", "backups")
        await client.admin.delete_topic("trips")
        run("restore", "backups")
    async with broker.client() as client:
        await client.admin.describe_topic("trips")
        assert view_of(client).topics["trips"].growths == ((4, (len(KEYS),)),)
