"""Which transactions a snapshot leaves out (rule 25)."""

from __future__ import annotations

from millpond._core.backup.transactions import LateTransactions
from millpond_broker.core.transactions.log import Transaction, marker
from tests.unit.broker.core.transactions.logs import Log

WHOLE, DIVIDED, NEXT, AFTER, BESIDE = (
    Transaction(*each) for each in ((1, 0), (1, 1), (1, 2), (2, 0), (3, 0))
)


def left_out(*partitions: list[tuple[Transaction, bool | None] | None]) -> set[tuple[int, int]]:
    """Each partition has batches (None), markers (whether they commit), and one None, which is its cut."""
    late = LateTransactions()
    for number, steps in enumerate(partitions):
        written = Log()
        for offset, (transaction, is_committed) in enumerate(filter(None, steps)):
            if is_committed is None:
                header = written.write(transaction).header
            else:
                written.mark(transaction, is_committed=is_committed)
                header = marker(transaction, is_committed=is_committed).header
            late.see(number, header._replace(base_offset=offset), steps.index(None))
    return set(late.left_out())


def test_what_may_build_on_a_divided_transaction_goes_with_it() -> None:
    assert left_out(
        [(WHOLE, None), (WHOLE, True), None, (DIVIDED, None), (DIVIDED, True)],
        [
            (DIVIDED, None),
            (BESIDE, None),
            (DIVIDED, True),
            (BESIDE, True),
            (AFTER, None),
            (AFTER, True),
            None,
        ],
        [(NEXT, None), (NEXT, True), None],
    ) == {DIVIDED, NEXT, AFTER}


def test_a_late_batch_of_an_aborted_transaction_takes_nothing_with_it() -> None:
    assert left_out([None, (DIVIDED, None), (DIVIDED, False)], [(NEXT, None), (NEXT, True), None]) == {
        DIVIDED
    }
