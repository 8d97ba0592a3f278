"""Three replicas of a compacted log: they are cleaned, crash, stay away and lose their disks in any order. In
the end they have the same values, which are those of a dictionary.
"""

from __future__ import annotations

import contextlib
from random import Random

import pytest

from millpond.wire.errors import BrokerNotReady
from millpond_broker.core.metadata.stored_levels import TOPIC_SETTINGS_LEVEL
from tests.support.fakes.brokers import Brokers, Node, brokers
from tests.support.seeds import seeds
from tests.support.waiting import until
from tests.unit.broker.replication.cleaning import clean, put, table

pytestmark = pytest.mark.virtual_time

SEEDS = seeds(6, in_search=100)
STEPS = 25
KEYS = 12
CONFIG = (("cleanup_policy", "compact"), ("delete_retention_ms", "0"), ("segment_bytes", "4096"))


class Story:
    """What happens is drawn from a seed. One replica is away at a time."""

    def __init__(self, cluster: Brokers, seed: int) -> None:
        self.cluster, self.random = cluster, Random(seed)
        self.values: dict[bytes | None, bytes | None] = {}
        self.away: Node | None = None
        self.written = 0

    async def write(self) -> None:
        """Some records, all of which are committed."""
        await self.cluster.led()
        for _ in range(self.random.randrange(1, 40)):
            key, self.written = b"%d" % self.random.randrange(KEYS), self.written + 1
            value = None if self.random.random() < 0.3 else b"%0150d" % self.written
            put(self.cluster, key, value)
            self.values.pop(key, None)
            if value is not None:
                self.values[key] = value
        leader = self.cluster.leader()
        await until(lambda: leader.partition().high_watermark == leader.log().log_end)

    async def clean(self) -> None:
        """One replica's log."""
        node = self.random.choice([node for node in self.cluster.nodes.values() if node is not self.away])
        if node.partition().log is not None:
            with contextlib.suppress(BrokerNotReady):  # it is being truncated
                await clean(node)

    async def leave_or_return(self) -> None:
        """Sometimes without its disk."""
        if self.away is None:
            await self.cluster.settled()
            self.away = self.random.choice(list(self.cluster.nodes.values()))
            await self.away.crash()
            if self.random.random() < 0.3:
                self.away.lose_disk()
        else:
            await self.away.up()
            self.away = None

    async def run(self) -> None:
        """Do it all, and compare."""
        await self.cluster.create(config=CONFIG)
        for _ in range(STEPS):
            await self.random.choice((self.write, self.write, self.clean, self.clean, self.leave_or_return))()
        if self.away is not None:
            await self.leave_or_return()
        await self.cluster.settled()
        for node in self.cluster.nodes.values():
            assert table(node) == self.values


@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
async def test_all_replicas_have_the_latest_values(seed: int) -> None:
    async with brokers(TOPIC_SETTINGS_LEVEL) as cluster:
        await Story(cluster, seed).run()
