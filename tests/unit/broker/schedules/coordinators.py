"""Coordinators of scheduled messages on real logs with three replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager

from millpond.wire.errors import (
    CoordinatorLoading,
    InvalidRecord,
    MillpondError,
    NotLeader,
)
from millpond.wire.records.batch import Producer, decode_batch, parse_batch
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.core.cluster.internal_topics import InternalTopic
from millpond_broker.core.metadata.commands import (
    CreateTopic,
)
from millpond_broker.core.schedules.requests import NewMessage
from millpond_broker.schedules.coordinator import ScheduleCoordinator
from millpond_broker.schedules.throttle import BacklogThrottle
from millpond_broker.system import SystemClock
from tests.support.fakes.brokers import TOPIC, brokers
from tests.support.waiting import until

TARGET = b"u" * 16
YEAR_MS = 365 * 24 * 3_600_000
AHEAD_MS_MAX = 3_600_000
"""That the clocks of brokers may differ."""


class Topics:
    """An internal producer: it takes each batch once, and remembers `produced` values. `refusal`: what it
    says instead.
    """

    def __init__(self):
        self.produced, self.places = [], {}
        self.headers = []
        self.seen = set()
        self.refusal: Callable[[Producer], MillpondError | None] = lambda _producer: None

    async def produce(self, _topic_id, partition, data):
        batch = parse_batch(data)
        header = batch.header
        if header.max_timestamp > SystemClock().now_ms() + AHEAD_MS_MAX:
            latest_ms = SystemClock().now_ms() + AHEAD_MS_MAX
            raise InvalidRecord(reason="it lies too far ahead", timestamp_max=latest_ms)
        producer = Producer(header.producer_id, header.producer_epoch, header.base_sequence)
        if (error := self.refusal(producer)) is not None:
            raise error
        if (partition, producer) not in self.seen:
            self.seen.add((partition, producer))
            self.produced += decode_batch(batch).values
            self.headers += decode_batch(batch).headers or ()
            self.places |= dict.fromkeys(decode_batch(batch).values, partition)


class Clock(SystemClock):
    """It can jump, by less than what makes batches invalid."""

    ahead_ms = 0

    def now_ms(self):
        return super().now_ms() + self.ahead_ms


class Schedules:
    """What a client sees: it asks the leader until one answers."""

    def __init__(self, cluster):
        self.cluster, self.topics, self.clock = cluster, Topics(), Clock()
        self.producer_ids = iter(range(1, 1000))
        self.by_node = {
            broker_id: Coordinators(
                InternalTopic(TOPIC, "t", "t", 1), node.partitions, node, self.starts(node), broker_id
            )
            for broker_id, node in cluster.nodes.items()
        }

    def starts(self, node):
        async def new_producer_id():
            return next(self.producer_ids)

        return lambda partition: ScheduleCoordinator(
            partition,
            node,
            self.clock,
            has_lease=lambda: node.has_lease,
            internal_producer=self.topics,
            new_producer_id=new_producer_id,
            throttle=BacklogThrottle(),
        )

    async def listed(self):
        """The leading coordinator's messages for TARGET."""
        coordinator = await self.leading()
        entries = await coordinator.first_entries(TARGET, 1000, awaits_commits=False)
        return [listed for entry in entries if (listed := await coordinator.listed(entry)) is not None]

    async def leading(self):
        async with asyncio.timeout(10):
            while True:
                try:
                    return self.by_node[self.cluster.leader().broker_id].at(0)
                except (AssertionError, NotLeader, CoordinatorLoading):
                    await asyncio.sleep(0.01)

    async def schedule(self, *values, sequence=0, producer_id=1 << 40, **more):
        messages = [NewMessage(TARGET, value, **{"delay_ms": 0, **more}) for value in values]
        return await (await self.leading()).schedule(Producer(producer_id, 0, sequence), messages)

    async def cancel(self, name, *, repeated=False):
        return await (await self.leading()).cancel(TARGET, name, repeated=repeated)

    async def fail_over(self):
        before = self.cluster.leader()
        log = before.log()
        await until(lambda: log.durable_end == log.log_end)  # no sync is under way
        await before.crash()
        await self.cluster.led()
        assert self.cluster.leader() is not before

    async def until_produced(self, *values):
        await until(lambda: len(self.topics.produced) >= len(values))
        assert sorted(self.topics.produced) == sorted(values)


@asynccontextmanager
async def schedules():
    async with brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        cluster.propose(CreateTopic(TARGET, "u", 3, 2, (), ((1, 2, 3),)))
        made = Schedules(cluster)
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(coordinators.run()) for coordinators in made.by_node.values()]
            try:
                yield made
            finally:
                for task in running:
                    task.cancel()
