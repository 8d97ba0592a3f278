"""A broker whose limit of open files is lower than the number of partitions that is asked for."""

from __future__ import annotations

import os

import pytest

from millpond._local.process import COMMAND, BrokerProcess
from millpond.errors import InvalidConfig
from millpond.testing import LocalCluster

FILES_MAX = 128
SEGMENT_BYTES = 4096


class FewFiles(LocalCluster):
    """Brokers that cannot raise their limit of open files."""

    def _new_broker_process(self, number: int) -> BrokerProcess:
        assert self._directory is not None
        home = self._directory / f"broker-{number + 1}"
        limited = ("sh", "-c", f'ulimit -n {FILES_MAX} && exec "$@"', "sh", *COMMAND)
        return BrokerProcess(number, home / "broker.toml", home / "log", limited)


async def test_a_topic_with_more_partitions_than_open_files_is_refused_and_others_go_on() -> None:
    async with FewFiles() as cluster, cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic("orders", partitions=1, config={"segment_bytes": SEGMENT_BYTES})
        await producer.send("orders", b"before")

        with pytest.raises(InvalidConfig, match="ulimit -n"):
            await client.admin.create_topic("wide", partitions=FILES_MAX + 22)

        # Each of these needs a new segment, and so a new file.
        acks = [await producer.send("orders", os.urandom(SEGMENT_BYTES + 1)) for _ in range(3)]
        assert [ack.offset for ack in acks] == [1, 2, 3]
