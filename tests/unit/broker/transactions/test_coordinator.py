"""The coordinator of transactions on a real log with three replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest

from millpond.wire.errors import BrokerNotReady, CoordinatorLoading
from millpond_broker.core.transactions.requests import End, Inquire, Inquiry, Outcome, Take
from millpond_broker.core.transactions.state import Part
from millpond_broker.system import ClusterClock, SystemClock
from millpond_broker.transactions.coordinator import TransactionCoordinator
from millpond_broker.transactions.markers import Marker, Markers
from tests.support.fakes.brokers import brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_coordinator_that_begins_without_a_lease_serves_once_it_has_one() -> None:
    """The controller may be silent for a moment, or change: that is no fault of the coordinator."""
    async with brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        node, asked = cluster.leader(), []

        def has_lease() -> bool:
            asked.append(None)
            return len(asked) > 5

        made = TransactionCoordinator(
            node.partition(),
            markers=None,
            clock=ClusterClock(SystemClock(), is_alone=True),
            has_lease=has_lease,
            feature_level=lambda: node.image.feature_level,
            has_ended=None,
            tell_group=None,
        )
        running = asyncio.create_task(made.run())
        async with asyncio.timeout(10):
            while len(asked) < 5:
                assert not running.done()
                await asyncio.sleep(0.01)
            while True:
                assert not running.done()
                try:
                    taken = await made.take(Take("billing", "one", 60_000, 7))
                    break
                except (BrokerNotReady, CoordinatorLoading):
                    await asyncio.sleep(0.01)
        assert taken.producer_id == 7
        running.cancel()
        await asyncio.wait([running])


class NotedMarkers:
    """Stands in for `Markers`: no partition is led here, and each hears at once."""

    of = staticmethod(Markers.of)

    def __init__(self) -> None:
        self.written: list[Marker] = []

    def try_write_locally(self, *_: object) -> bool:
        return False

    async def write(self, markers: Iterable[Marker], _metadata_version: int) -> list[Marker]:
        self.written += markers
        return []


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_question_that_crosses_the_end_of_a_transaction_writes_no_marker(is_committed: bool) -> None:
    """Rule 20: that end may be an abort, and may not be stored yet. Only its own marker follows it."""
    async with asyncio.timeout(30), brokers() as cluster:
        await cluster.create()
        await cluster.settled()
        node, markers = cluster.leader(), NotedMarkers()
        made = TransactionCoordinator(
            node.partition(),
            markers,
            ClusterClock(SystemClock(), is_alone=True),
            has_lease=lambda: True,
            feature_level=lambda: node.image.feature_level,
            has_ended=None,
            tell_group=None,
        )
        running = asyncio.create_task(made.run())
        await until(lambda: made._tasks is not None)
        name = await made.take(Take("billing", "one", 60_000, 7))
        _, outcomes, _ = await asyncio.gather(
            made.take(Take("other", "two", 60_000, 23)),  # the answer waits until this is stored
            made.inquire(Inquire([Inquiry(name, 1000, "aa", 0)], [8])),
            made.end(End("billing", "one", name, is_committed, 9, (Part("aa", (0,)),))),
        )
        running.cancel()
        await asyncio.wait([running])
        await cluster.settled()
    assert outcomes == (Outcome.OPEN,)
    assert markers.written == [Marker(b"\xaa", 0, name, is_committed)]
