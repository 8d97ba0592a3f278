"""What administrators see of a queue, and change in it."""

from __future__ import annotations

from millpond.wire.ranges import Range
from millpond_broker.core.queues.administration import State, change, describe, list_records
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Changed, Settlement, Verdict
from millpond_broker.core.queues.progress import Progress
from tests.unit.broker.core.queues.leasing import MS, Queue


def changed(queue, settle=(), reopen=()):
    change(queue.table, None, settle, reopen, queue.now)
    (answer,) = queue.store()
    assert isinstance(answer, Changed)
    return answer[1:]


def offsets(queue, state, start=0, limit=100):
    return [each.offset for each in list_records(queue.table, state, MS, start, limit)]


def taken(queue, messages=100):
    return [offset for lease in queue.take(messages=messages) for offset in range(*lease.records)]


def test_each_message_counts_where_it_is():
    queue = Queue(messages=20)
    queue.connect(retries_s=(10.0,), client_id="mailer")
    (lease,) = queue.take(messages=6)
    for offset, verdict in enumerate((Verdict.ACK, Verdict.NACK, Verdict.REJECT, Verdict.EXPIRE)):
        queue.settle(lease._replace(records=Range(offset, offset + 1)), verdict, reason=verdict.name)
    found = describe(queue.table, MS)
    assert (found.ready, found.leased, found.waiting, found.dead, found.expired) == (14, 2, 1, 1, 1)
    assert (found.oldest_offset, found.reasons) == (1, {"NACK": 1, "REJECT": 1})
    assert [(each.leased, each.terms.client_id) for each in found.workers] == [(2, "mailer")]
    assert describe(queue.table, MS, end=8).ready == 2
    assert [offsets(queue, state) for state in (State.LEASED, State.WAITING, State.DEAD)] == [
        [4, 5],
        [1],
        [2],
    ]
    assert offsets(queue, State.READY, start=8, limit=3) == [8, 9, 10]


def test_a_message_whose_settlement_is_not_stored_yet_is_not_listed_as_ready():
    queue = Queue(messages=3)
    queue.connect()
    (lease,) = queue.take(messages=2)
    queue.table.settle("a", Settlement(None, lease.ticket, lease.records, Verdict.ACK), MS)
    assert offsets(queue, State.READY) == [2]


def test_after_a_restart_a_retry_waits_and_only_what_workers_name_is_leased():
    queue = Queue(messages=150)
    queue.connect(retries_s=(3600.0,))
    (failed,), (held,) = queue.take(), queue.take(messages=2)
    queue.settle(failed, Verdict.NACK)
    queue.table = LeaseTable(
        queue.progress.copy(), load=2, epoch_start=150, epoch_began=0.0, now=0.0, jitter=lambda: 0.5
    )
    queue.table.advance(0, 150)
    assert describe(queue.table, MS)[:3] == (149, 0, 1)
    assert (offsets(queue, State.WAITING), offsets(queue, State.READY, limit=1)) == ([0], [1])
    queue.connect(holds=[(held.ticket, held.records)])
    assert describe(queue.table, MS)[:3] == (147, 2, 1)


def test_purged_messages_are_settled_whoever_has_them():
    """Rule Q10."""
    queue = Queue(messages=20)
    queue.connect(retries_s=(10.0,))
    failed, held = queue.take()[0], queue.take()[0]
    queue.settle(failed, Verdict.NACK)
    assert changed(queue, settle=[Range(0, 3), Range(5, 7)]) == (5, 0)
    (answer,) = queue.settle(held)
    assert answer.unknown == ((1, 2),), "the worker is told"
    assert (taken(queue), taken(queue)) == ([3, 4], [*range(7, 20)])
    assert changed(queue, settle=[Range(0, 3)]) == (0, 0)


def test_settled_messages_come_again_once_they_are_opened():
    """Rule Q10. What a worker says of their first life changes nothing."""
    queue = Queue(messages=10)
    queue.connect()
    (first,) = queue.take(messages=10)
    queue.settle(first._replace(records=Range(0, 8)))
    assert changed(queue, reopen=[Range(2, 4), Range(6, 9)]) == (0, 4)
    assert queue.progress.head == 2
    queue.store()
    assert taken(queue) == [2, 3, 6, 7]
    successor = LeaseTable(
        queue.progress.copy(), load=2, epoch_start=10, epoch_began=0.0, now=0.0, jitter=lambda: 0.5
    )
    successor.connect("a", [(first.ticket, first.records)], 0.0)
    assert successor.workers["a"].held[first.ticket].left == queue.table.workers["a"].held[first.ticket].left


def test_of_dead_letters_a_group_gets_what_was_opened_again_until_it_has_settled_it():
    """Rule Q10."""
    queue = Queue(messages=10, has_letters=False)
    queue.connect(redriven_only=True, retries_s=())
    assert (taken(queue), describe(queue.table, MS).ready) == ([], 0)
    assert offsets(queue, State.DEAD) == [*range(10)]
    assert changed(queue, reopen=[Range(2, 6)]) == (0, 4)
    queue.store()
    leases = queue.take(messages=9)
    assert [lease.records.start for lease in leases] == [2, 3, 4, 5]
    queue.settle(leases[0])
    queue.settle(leases[1], Verdict.NACK)
    assert offsets(queue, State.DEAD) == [0, 1, 3, 6, 7, 8, 9], "it died again, and stays where it is"
    assert changed(queue, settle=[Range(0, 1)]) == (1, 0)
    assert changed(queue, reopen=[Range(0, 10)]) == (0, 6)
    queue.store()
    assert taken(queue) == [1, 3, 6, 7, 8, 9]
    assert describe(queue.table, MS).finished == 2


def test_a_group_that_works_on_a_topic_of_dead_letters_itself_gets_all_of_them():
    """As it was before letters could be opened again."""
    queue = Queue(messages=5, has_letters=False)
    queue.connect("a")
    queue.connect("b", redriven_only=True)
    assert queue.take("b") == []
    assert taken(queue) == [0, 1, 2, 3, 4]


def test_what_is_stored_of_a_change_makes_the_same_state():
    progress = Progress()
    queue = Queue(messages=30)
    queue.connect()
    queue.settle(queue.take(messages=20)[0])
    changed(queue, reopen=[Range(3, 9)])
    progress.apply(queue.progress.whole())
    assert progress == queue.progress


def test_what_is_no_record_is_not_ready():
    """Transactions leave markers in the log, and aborted records."""
    queue = Queue(messages=5)
    hidden = {1, 3, 4}

    def ready_before(end):
        found = describe(
            queue.table,
            MS,
            end,
            count_hidden=lambda start, end: sum(offset in hidden for offset in range(start, end)),
        )
        return found.ready, found.oldest_offset

    assert ready_before(5) == (2, 0)
    assert changed(queue, settle=[Range(0, 1), Range(2, 3)]) == (2, 0)
    assert ready_before(5) == (0, None)
