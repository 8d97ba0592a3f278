"""What a log says about transactions: the stable end, aborted offsets, counts, and snapshots of them."""

from __future__ import annotations

import pytest

from millpond.wire.errors import ProducerFenced
from millpond.wire.records.batch import encode_batch, parse_batch
from millpond.wire.records.header import Attributes
from millpond_broker.core.transactions import log
from millpond_broker.core.transactions.log import LogTransactions, Transaction
from tests.unit.broker.core.transactions.logs import Log

FIRST, SECOND = Transaction(16, 0), Transaction(32, 0)


def test_readers_stop_at_the_first_open_transaction() -> None:
    """Rule 21."""
    written = Log()
    written.append(encode_batch([b"a"], 1))
    written.write(FIRST)
    written.write(SECOND)
    assert written.transactions.stable_end(3) == 1
    written.mark(FIRST)
    assert written.transactions.stable_end(4) == 2
    written.mark(SECOND)
    assert written.transactions.stable_end(5) == 5
    assert written.transactions.stable_end(4) == 4, "never beyond the high watermark"


def test_only_what_is_aborted_is_hidden_and_counted_so() -> None:
    """Rule 21: lag and counts speak of records."""
    written = Log()
    kept, dropped = written.write(FIRST, 3), written.write(SECOND, 5)
    written.mark(SECOND, is_committed=False)
    written.mark(FIRST)
    transactions = written.transactions
    assert transactions.is_aborted(dropped.header)
    assert not transactions.is_aborted(kept.header)
    assert transactions.count_hidden(0, written.end) == 5 + 2
    assert transactions.count_hidden(4, 8) == 4


@pytest.mark.simulations
def test_counts_of_very_many_markers_stay_right_for_those_who_are_near() -> None:
    written = Log()
    for epoch in range(3 * log.MARKERS_MAX):
        written.write(Transaction(16, epoch))
        written.mark(Transaction(16, epoch))
    assert written.transactions.count_hidden(0, written.end) == 3 * log.MARKERS_MAX
    near = written.end - log.MARKERS_MAX // 4
    assert written.transactions.count_hidden(near, written.end) == log.MARKERS_MAX // 8
    exact = [start for start in range(0, written.end, 2) if written.transactions.is_count_exact(start)]
    assert {0, near} < set(exact)
    assert all(written.transactions.count_records(at, written.end) == (written.end - at) // 2 for at in exact)


def test_nothing_follows_the_marker_of_a_transaction() -> None:
    """Rule 18."""
    written = Log()
    late = written.write(FIRST)
    written.mark(FIRST, is_committed=False)
    with pytest.raises(ProducerFenced):
        written.producers.check(late.header._replace(base_sequence=1))
    following = late.header._replace(producer_epoch=1)
    assert written.producers.check(following) is None, "the next transaction begins with sequence 0"


def test_a_snapshot_says_the_same() -> None:
    written = Log()
    written.write(FIRST, 2)
    written.write(SECOND, 2)
    written.mark(FIRST, is_committed=False)
    restored = LogTransactions.restore(written.transactions.snapshot())
    assert restored.snapshot() == written.transactions.snapshot()
    assert restored.stable_end(9) == 2
    assert restored.count_hidden(0, written.end) == 3


def test_markers_and_concealed_batches_are_valid_control_batches() -> None:
    written = Log()
    batch = written.write(FIRST, 3)
    for data in (log.marker(FIRST, is_committed=True).data, log.concealed(batch.header)):
        parsed = parse_batch(data)
        assert parsed.header.attributes & Attributes.CONTROL
        assert parsed.header.record_count == 0
    assert parsed.header.next_offset == batch.header.next_offset, "a reader sees no gap"


def test_retention_spares_what_a_transaction_has_held_up_until_it_could_be_read() -> None:
    """Rule 35."""
    written = Log()
    written.append(encode_batch([b"a"], 1))
    written.write(FIRST)
    assert written.transactions.kept_from(2, 0) == 1
    written.write(SECOND)
    written.mark(FIRST)
    assert written.transactions.kept_from(4, 1000) == 1
    written.mark(SECOND)
    assert written.transactions.kept_from(5, 999 + log.READING_MS) == 1
    assert written.transactions.kept_from(5, 1000 + log.READING_MS) == 2
    assert written.transactions.kept_from(5, 1000 + 2 * log.READING_MS) == 5


@pytest.mark.simulations
def test_a_record_among_forgotten_markers_is_never_taken_for_one() -> None:
    written = Log()
    for epoch in range(2 * log.MARKERS_MAX):
        transaction = FIRST._replace(epoch=epoch)
        written.write(transaction)
        written.mark(transaction, is_committed=True)
    assert all(written.transactions.count_records(at, at + 2) for at in range(written.end - 1))


def test_the_latest_aborted_offsets_are_remembered_after_they_have_gone() -> None:
    written = Log()
    for epoch in range(log.GONE_RANGES_MAX + 5):
        transaction = FIRST._replace(epoch=epoch)
        written.write(transaction)
        written.mark(transaction, is_committed=False)
    written.transactions.forget_before(written.end)
    assert written.transactions.count_records(0, written.end) == 5
