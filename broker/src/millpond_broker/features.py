"""Builds and runs the features that use a broker's partitions, such as groups, queues and transactions.

`broker` makes one `Features` for each start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator

from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.erasures.eraser import Eraser
from millpond_broker.erasures.preparing import Preparing
from millpond_broker.groups.coordinator import Groups
from millpond_broker.jobs.service import JobOwners
from millpond_broker.keys.service import Keys
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.metrics import BrokerMetrics, Gauge
from millpond_broker.options import BrokerOptions
from millpond_broker.peers.control_messages import (
    AskAboutJobs,
    Coordinate,
    FeatureQuestion,
    Reply,
    SchemaQuery,
    StagedQuery,
    Transact,
)
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.peers.port import PeerStreams
from millpond_broker.queues.service import WorkQueues
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schedules.coordinator import Schedules
from millpond_broker.schemas.record_checks import RecordChecks
from millpond_broker.schemas.registry import SchemaRegistry
from millpond_broker.serving.activity import Activity
from millpond_broker.serving.key_writers import KeyWriters
from millpond_broker.standby.roles import Roles
from millpond_broker.standby.staging import Staging
from millpond_broker.standby.summary import StandbyGauges
from millpond_broker.system import ClusterClock, chore
from millpond_broker.transactions.coordinator import Transactions


class Features:
    """The groups, jobs, keys, scheduled messages, schemas, transactions and work queues of one broker."""

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        streams: PeerStreams | None,
        clock: ClusterClock,
        *,
        options: BrokerOptions,
        metrics: BrokerMetrics,
        new_id: Callable[[], bytes],
        new_producer_id: Callable[[], Awaitable[int]],
    ) -> None:
        """`streams` is None if there are no other brokers."""
        broker_id = options.broker_id
        self._clock = clock
        self.keys = Keys(partitions, clock)
        self._others = others = OtherBrokers(streams, metadata.address_of)
        self._internal_producer = internal_producer = InternalProducer(
            metadata, partitions, others, broker_id=broker_id
        )
        self.groups = Groups(
            partitions,
            metadata,
            clock,
            broker_id,
            retention_ms=options.group_retention_ms,
            metrics=metrics,
            streams=streams,
        )
        self.schedules = Schedules(
            partitions,
            metadata,
            clock,
            broker_id=broker_id,
            internal_producer=internal_producer,
            new_producer_id=new_producer_id,
        )
        self.schemas = SchemaRegistry(partitions, metadata, clock, broker_id=broker_id, others=others)
        self.record_checks = RecordChecks(metadata, self.schemas, clock)
        self.key_writers = KeyWriters(metadata)
        self.transactions: Transactions = Transactions(
            partitions,
            metadata,
            clock,
            broker_id=broker_id,
            new_id=new_id,
            streams=streams,
            address_of=metadata.address_of,
            groups=self.groups,
            end_messages=lambda marker: self.queues.end_transaction(marker),  # noqa: PLW0108 - made below
        )
        self.queues: WorkQueues = WorkQueues(
            metadata,
            partitions,
            others,
            clock,
            broker_id=broker_id,
            new_id=new_id,
            new_producer_id=new_producer_id,
            groups=self.groups,
            internal_producer=internal_producer,
            ask_transactions=self.transactions.ask_coordinators,
            webhook_networks=options.webhook_networks,
        )
        self.job_owners = JobOwners(
            metadata,
            partitions,
            self.keys,
            self.queues,
            internal_producer=internal_producer,
            others=others,
            clock=clock,
            broker_id=broker_id,
            new_id=new_id,
        )
        self.before_erasures = Preparing(metadata, partitions, self.queues, clock)
        self.eraser = Eraser(
            metadata, partitions, lambda: [*self.queues.hosts(), *self.schedules.hosts()], broker_id
        )
        self.roles = Roles(metadata, partitions)
        self.staging = Staging(metadata, partitions, others, broker_id=broker_id)
        self._standby_gauges = StandbyGauges(metadata, self.staging, clock)
        self.activity = Activity(
            lambda: metadata.image,
            partitions,
            clock,
            metrics=metrics,
            queues=self.queues.census,
            tasks=self.job_owners.attempts.tasks,
            groups=self.groups.lag,
            schedules=self.schedules,
        )

    async def run(self) -> None:
        """Run all features until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.groups.run(), name="groups")
                tasks.create_task(self.schedules.run(), name="schedules")
                tasks.create_task(self.schemas.run(), name="schemas")
                tasks.create_task(self.transactions.run(), name="transactions")
                tasks.create_task(self.queues.run(), name="queues")
                tasks.create_task(self.job_owners.run(), name="jobs")
                tasks.create_task(chore(self._clock, self.keys.run), name="keys")
                tasks.create_task(chore(self._clock, self.eraser.run), name="erasures")
                tasks.create_task(self._standby_gauges.run(), name="heads of a standby")
        finally:
            await self.record_checks.close()
            await self._others.close()

    def answer(self, question: FeatureQuestion) -> Awaitable[Reply]:
        """Pass another broker's request to the feature that answers it."""
        if isinstance(question, Transact):
            return self.transactions.answer(question)
        if isinstance(question, Coordinate):
            return self.queues.answer(question)
        if isinstance(question, AskAboutJobs):
            return self.job_owners.answer(question)
        if isinstance(question, StagedQuery):
            return self.staging.answer(question)
        if isinstance(question, SchemaQuery):
            return self.schemas.answer(question)
        return self._internal_producer.answer(question)

    def gauges(self) -> Iterator[Gauge]:
        """Yield the metrics that are computed when they are scraped."""
        yield from self.groups.lag.gauges()
        yield from self.job_owners.attempts.gauges()
        yield from self.keys.gauges()
        yield from self.queues.gauges()
        yield from self.schedules.gauges()
        yield from self.transactions.open.gauges()
        yield from self.schemas.gauges()
        yield from self.record_checks.gauges()
        yield from self._standby_gauges.gauges()
