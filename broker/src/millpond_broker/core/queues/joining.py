"""Messages that are settled as part of a transaction (rule 23).

Such messages leave their worker before the transaction is decided, and are *out* (held by a receipt) until
then, whatever happens to the worker. They have no deadline: only the transaction's outcome frees them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import AttemptHistory, Settled, Settlement, Verdict
from millpond_broker.core.queues.progress import Redelivery
from millpond_broker.core.transactions.log import Transaction


def join(
    table: LeaseTable, caller: object, transaction: Transaction, held: Iterable[tuple[int, Range]]
) -> None:
    """Add messages, given with their tickets, to a transaction. `Settled` reports when that is stored, and
    lists the messages that the caller no longer held.
    """
    changes = table.changes
    lost = OffsetSet()
    for ticket, records in held:
        lost.add(*records)
        from_worker = table.take_back(ticket, records)
        for part, tried in [*from_worker, *_held_by_receipt(table, ticket, records)]:
            lost.discard(*part)
            entry = Redelivery(ticket, 0, tried.failures, tried.deaths, is_out=True, transaction=transaction)
            changes.set_redelivery(part, entry)
            for offset in range(*part):
                if table.progress.is_open(offset):  # retention may have removed it from under its worker
                    table.receipts.add(Range(offset, offset + 1), ticket, math.inf)
    changes.answer_when_stored(Settled(caller, tuple(lost)))


def _held_by_receipt(table: LeaseTable, ticket: int, records: Range) -> list[tuple[Range, AttemptHistory]]:
    """Return the parts of `records` that are out under this ticket, with their history."""
    return [(part, table.receipts.history_of(part.start)) for part in table.receipts.held(ticket, records)]


def joined(table: LeaseTable) -> dict[Transaction, list[tuple[int, Range]]]:
    """Return the tickets and offset ranges of the messages that each transaction has taken over."""
    by_transaction: dict[Transaction, list[tuple[int, Range]]] = {}
    for offset in sorted(table.receipts.joined):
        entry = table.changes.latest_redelivery(offset)
        if entry is not None and entry.transaction is not None:
            messages = by_transaction.setdefault(Transaction(*entry.transaction), [])
            messages.append((entry.ticket, Range(offset, offset + 1)))
    return by_transaction


def end(
    table: LeaseTable, caller: object, transaction: Transaction, now_ms: int, *, is_committed: bool
) -> int:
    """Settle a committed transaction's messages, or release an aborted one's without a failure. Return how
    many answers will report that this is stored.
    """
    messages = joined(table).get(transaction, [])
    if not messages and table.changes.has_changes:
        # This may repeat a marker whose step is not stored yet. The answer must wait for that step, because
        # the transaction's coordinator forgets the outcome once it has the answer.
        table.changes.answer_when_stored(Settled(caller, ()))
        return 1
    verdict = Verdict.ACK if is_committed else Verdict.RELEASE
    for ticket, records in messages:
        tried = table.receipts.history_of(records.start)
        table.receipts.end(records)
        table.outcomes.conclude(Settlement(caller, ticket, records, verdict), [records], tried, now_ms)
    return len(messages)
