"""Which partition of a group gets a slot (rule Q16)."""

from __future__ import annotations

from millpond_broker.core.queues import available_records
from millpond_broker.core.queues.leases import Verdict
from tests.unit.broker.core.queues.slots import ONE, Group, Leader


def test_a_slot_passes_on_in_order_and_a_message_has_none_while_it_waits_for_its_retry():
    leader = Leader(Group(), "a")
    (first,) = leader.take()
    assert (first.records, first.slot, first.failures, first.is_fresh) == ((0, 1), ONE.key, 0, True)
    leader.settle(first, Verdict.NACK)
    assert [lease.records for lease in leader.take()] == [(1, 2)]


def test_the_more_urgent_of_the_waiting_partitions_gets_the_next_slot():
    group = Group()
    holder, low, high = Leader(group, "a"), Leader(group, "b", weight=7), Leader(group, "c", weight=25)
    group.run(2, holder, low, high)
    holder.settle(*holder.take())
    group.run(0.1, holder, low, high)
    assert [len(each.take()) for each in (holder, low, high)] == [0, 0, 1]


def test_a_slot_and_the_parked_messages_outlast_the_leader():
    group = Group()
    leader = Leader(group, "a")
    (lease,) = leader.take()
    leader.take_over()
    leader.table.connect("w", [(lease.ticket, lease.records)], group.now)
    group.run(11, leader)
    assert leader.take() == []
    leader.settle(lease)
    assert [(each.records, each.is_fresh) for each in leader.take()] == [((1, 2), True)]


def test_a_partition_without_workers_and_a_deleted_topic_keep_no_slot():
    group = Group()
    first, second, third = (Leader(group, topic) for topic in "abc")
    first.table.leave("w", group.now_ms)
    group.run(0.5, first, second)
    assert len(second.take()) == 1
    group.deleted.add("b")
    group.run(1, first, third)
    assert len(third.take()) == 1


def test_parked_messages_have_a_bound(monkeypatch):
    monkeypatch.setattr(available_records, "PARKED_MAX", 3)
    monkeypatch.setattr(available_records, "OPEN_MAX", 4)
    leader, seen = Leader(Group(), "a", count=20), []
    while leases := leader.take():
        for lease in leases:
            if lease.slot is None:
                leader.settle(lease, Verdict.RELEASE, limit=ONE)
            else:
                seen.append(lease)
    assert (len(seen), leader.table.next_offset, leader.table.is_full) == (1, 7, True)
