"""A filter's verdicts, and what a leader does with them (rule Q21)."""

from dataclasses import replace
from random import Random

import pytest

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues import filter_verdicts
from millpond_broker.core.queues.administration import State, describe, list_records, locate
from millpond_broker.core.queues.filter_verdicts import RANGES_MAX, FilterVerdicts
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement, Verdict
from millpond_broker.core.queues.progress import Progress, Redelivery
from millpond_broker.core.queues.settings import DEFAULTS
from millpond_broker.queues.counters import QueueCounters

FILTERED = replace(DEFAULTS, filter="key = a")


@pytest.mark.parametrize("seed", range(20))
def test_verdicts_are_counted_and_taken_across_chunks(monkeypatch, seed):
    monkeypatch.setattr(filter_verdicts, "CHUNK", 16)
    monkeypatch.setattr(filter_verdicts, "RANGES_MAX", 4)
    random = Random(seed)
    verdicts, rejected, leased = FilterVerdicts("", None, 5, OffsetSet()), set(), 5
    for _ in range(60):
        share = random.choice((0, 0.1, 0.5, 1))
        accepted = [random.random() < share for _ in range(random.randrange(40))]
        rejected |= {at for at, it in enumerate(accepted, verdicts.end) if not it}
        verdicts.add(accepted)
        taken = {at for part in verdicts.take_rejected(leased) for at in range(*part)}
        assert taken == {at for at in rejected if at < verdicts.start}
        rejected -= taken
        start, end = sorted(random.randrange(verdicts.start - 5, verdicts.end + 5) for _ in range(2))
        some = [at for at in range(start, end) if at in rejected]
        assert [at for part in verdicts.rejected(start, end) for at in range(*part)] == some
        assert [at for at in range(start, end) if at in verdicts] == some
        assert verdicts.count(start, end) == len(some)
        assert verdicts.first_accepted(start) == min({*range(start, verdicts.end + 9)} - rejected)
        leased = random.randint(leased, verdicts.start)


def table_of(count, progress=None, epoch_start=0):
    table = LeaseTable(
        progress or Progress(), load=1, epoch_start=epoch_start, epoch_began=0, now=0, jitter=lambda: 0.5
    )
    table.follow(FILTERED)
    table.advance(0, count)
    return table


def judge(table, is_accepted):
    while (start := table.records.unjudged) is not None:
        table.records.take_verdicts(
            start, [*map(is_accepted, range(start, min(start + 700, table.high_watermark)))]
        )
    table.records.settle_rejected(0)


def work(table, is_accepted, now=0):
    """Acknowledge all that the table leases, and return the offsets."""
    table.connect("w", (), now)
    done = []
    while (
        table.changes.has_changes
        or table.records.available(now)
        or table.records.may_settle_rejected
        or table.records.unjudged is not None
    ):
        if table.next_change() is not None:
            table.stored(now, 0)
        table.tick(now, 0)
        judge(table, is_accepted)
        for lease in table.take("w", 100, now):
            done += range(*lease.records)
            table.settle("w", Settlement(None, lease.ticket, lease.records, Verdict.ACK), 0)
    return done


def test_only_matches_are_backlog_and_the_stored_state_stays_small():
    table, is_accepted = table_of(9000), lambda offset: offset % 3 == 1
    table.connect("w", (), 0)
    judge(table, is_accepted)
    assert describe(table, 0).ready == 3000
    assert len(table.next_change().settled) <= RANGES_MAX + 1
    table.stored(0, 0)
    assert [each.offset for each in list_records(table, State.READY, 0, 8990, 9)] == [8992, 8995, 8998]
    assert locate(table, 8999, 0).state is State.SETTLED
    assert work(table, is_accepted) == [*range(1, 9000, 3)]
    assert table.progress.head == 9000


def test_a_count_says_how_many_of_its_messages_the_filter_may_still_reject():
    table = table_of(10)
    assert (describe(table, 0).ready, describe(table, 0).unjudged) == (10, 10)
    table.records.take_verdicts(0, [True, False, False, False])
    assert (describe(table, 0).ready, describe(table, 0).unjudged) == (7, 6)
    assert describe(table, 0, end=4).unjudged == 0
    judge(table, lambda offset: offset == 9)
    assert (describe(table, 0).ready, describe(table, 0).unjudged) == (2, 0)


def test_a_new_leaders_count_is_not_final_while_a_worker_may_reclaim_rejected_records():
    table = table_of(10, Progress(leased_to=8), epoch_start=10)
    judge(table, lambda offset: offset % 2 == 1)
    assert (describe(table, 0).ready, describe(table, 0).unjudged) == (9, 4)
    table.tick(60, 0)
    assert (describe(table, 0).ready, describe(table, 0).unjudged) == (5, 0)


def test_nothing_is_leased_before_it_is_judged():
    table = table_of(10)
    table.connect("w", (), 0)
    table.next_change(), table.stored(0, 0)
    assert table.take("w", 10, 0) == []


def test_a_new_leader_judges_what_the_last_one_may_have_leased():
    progress = Progress(leased_to=8, redeliveries={2: Redelivery(1, failures=1)})
    table, is_accepted = table_of(10, progress, epoch_start=10), lambda offset: offset % 2 == 1
    table.tick(60, 0)
    assert table.doubtful, "they wait for their verdicts"
    assert sorted(work(table, is_accepted, 60)) == [1, 2, 3, 5, 7, 9], "one that has failed stays"


def test_an_open_transaction_delays_only_what_follows_its_start():
    table = table_of(4, Progress(leased_to=8), epoch_start=8)
    table.records.take_verdicts(0, [True, False] * 2)
    table.records.take_verdicts(table.records.unjudged, [True, False] * 3)
    assert (table.records.unjudged, table.filter_verdicts.end) == (None, 8)
    table.tick(60, 0)
    table.connect("other", (), 60)
    table.next_change(), table.stored(60, 0)
    assert [lease.records for lease in table.take("other", 9, 60)] == [Range(0, 1), Range(2, 3)]
    table.advance(0, 10)
    assert sorted(work(table, lambda offset: offset == 9, 60)) == [4, 6, 9]


def test_a_new_filter_judges_what_waits_and_leaves_what_is_in_work():
    table = table_of(10)
    table.connect("other", (), 0)
    judge(table, lambda _: True)
    table.next_change(), table.stored(0, 0)
    (lease,) = table.take("other", 2, 0)
    table.follow(replace(FILTERED, filter="key = b"))
    assert work(table, lambda offset: offset > 7) == [8, 9]
    assert (lease.records, describe(table, 0).leased) == (Range(0, 2), 2)


def test_a_filter_drops_nothing_before_the_first_worker():
    table = table_of(9000)
    judge(table, lambda offset: offset == 8500)
    assert not table.changes.has_changes
    assert not table.records.may_settle_rejected
    found = describe(table, 0)
    assert (found.ready, found.oldest_offset, table.first_accepted(0)) == (1, 8500, 8500)
    assert [each.offset for each in list_records(table, State.READY, 0, 0, 9)] == [8500]
    table.follow(replace(FILTERED, filter="key = b"))
    assert work(table, lambda offset: offset < 3) == [0, 1, 2]


def test_what_a_worker_has_outlasts_a_new_filter_and_a_new_leader():
    table = table_of(4, Progress(leased_to=4), epoch_start=4)
    judge(table, lambda _: False)
    table.connect("holder", [(7, Range(1, 2))], 1)
    table.settle("holder", Settlement(None, 7, Range(1, 2), Verdict.RELEASE), 0)
    assert work(table, lambda _: False, 60) == [1]


def test_rejected_records_are_one_range_and_do_not_count_as_work():
    table, counters = table_of(0), QueueCounters()
    table.connect("w", (), 0)
    for count in range(1, 50):
        table.advance(0, count)
        judge(table, lambda _: False)
    counters.count(change := table.next_change(), table.changes.rejected_in_flight)
    assert (change.settled, counters.settled) == ((Range(0, 49),), 0)
