"""When a partition whose messages are worked on in order goes to another worker."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement, Terms, Verdict
from millpond_broker.core.queues.order import CHOICES_MAX, preferred
from millpond_broker.core.queues.progress import Progress
from millpond_broker.queues.ordering import OFFER_SECONDS, YIELD_SECONDS, PartitionOwnership


class Wants:
    """A worker that can always take messages."""

    credit = 10

    def __init__(self, worker):
        self.worker = worker

    def ready(self):
        return self.credit


class Partition:
    """Worker `a` has it and has begun five messages, and `b` is to have it."""

    def __init__(self):
        self.table = LeaseTable(
            Progress(), load=1, epoch_start=0, epoch_began=0.0, now=0.0, jitter=lambda: 0.5, is_quiet=True
        )
        self.table.advance(0, 100)
        self.a, self.b = Wants("a"), Wants("b")
        number = next(number for number in range(100) if preferred("ab", number, 100) == "b")
        self.ownership = PartitionOwnership(number, {"a": self.a, "b": self.b}, lambda: 100)
        self.table.connect("a", (), 0.0, Terms(order="strict", retries_s=(0.0,)))
        self.store(0.0)
        (self.lease,) = self.table.take("a", 5, 0.0)
        self.table.connect("b", (), 0.0, Terms(order="strict"))

    def store(self, now):
        while self.table.next_change() is not None:
            self.table.stored(now, 0)

    def settle(self, start, end, verdict):
        settlement = Settlement(None, self.lease.ticket, Range(start, end), verdict)
        self.table.settle("a", settlement, 0)
        self.store(1.0)


@pytest.fixture
def partition():
    return Partition()


def test_it_goes_once_its_owner_has_finished(partition):
    may_take, table = partition.ownership.may_take, partition.table
    assert not may_take(table, partition.a, 1.0)
    partition.settle(0, 5, Verdict.ACK)
    assert not may_take(table, partition.a, 1.0)
    assert may_take(table, partition.b, 1.0)
    assert table.take("b", 5, 1.0)[0].records == (5, 10)
    assert may_take(table, partition.b, 1.0)


def test_an_owner_that_does_not_finish_keeps_it_however_often_the_other_one_asks(partition):
    may_take, table = partition.ownership.may_take, partition.table
    for second in range(int(YIELD_SECONDS)):
        assert not may_take(table, partition.a, second)
        may_take(table, partition.b, second)
        assert table.take("b", 5, second) == []
    assert may_take(table, partition.a, YIELD_SECONDS)


def test_an_owner_gets_what_its_other_messages_wait_for(partition):
    """It cannot finish them before the one that has failed."""
    partition.settle(0, 1, Verdict.NACK)
    assert partition.ownership.may_take(partition.table, partition.a, 1.0)
    assert partition.table.take("a", 1, 1.0)[0].records == (0, 1)
    assert not partition.ownership.may_take(partition.table, partition.a, 1.0)


def test_an_owner_keeps_it_if_the_other_one_does_not_come(partition):
    partition.settle(0, 5, Verdict.ACK)
    assert not partition.ownership.may_take(partition.table, partition.a, 1.0)
    assert partition.ownership.may_take(partition.table, partition.a, 1.0 + OFFER_SECONDS)


def test_a_leader_that_compares_only_newcomers_chooses_as_one_that_compares_all():
    draw, table, partitions = Random(1), SimpleNamespace(workers={}, members_version=0), CHOICES_MAX // 5
    ownership = PartitionOwnership(2, table.workers, lambda: partitions)
    for table.members_version in range(300):
        if table.workers.pop(name := str(draw.randrange(12)), None) is None:
            table.workers[name] = name
        assert ownership._preferred_worker(table) == preferred(table.workers, 2, partitions)
