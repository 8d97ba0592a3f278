"""Messages that are settled as part of a transaction (rule 23).

Such messages leave their worker before the transaction is decided, and are *out* (held by a receipt) until
then, whatever happens to the worker. They have no deadline: only the transaction's outcome frees them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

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
        for part, tried in [*table.take_back(ticket, records), *_held_by_receipt(table, ticket, records)]:
            lost.discard(*part)
            entry = Redelivery(ticket, 0, tried.failures, tried.deaths, is_out=True, transaction=transaction)
            changes.set_redelivery(part, entry)
            for offset in range(*part):
                if changes.progress.is_open(offset):  # retention may have removed it from under its worker
                    table.receipts.add(Range(offset, offset + 1), ticket, math.inf)
    changes.pending.answers.append(Settled(caller, tuple(lost)))


def _held_by_receipt(
    table: LeaseTable, ticket: int, records: Range
) -> Iterator[tuple[Range, AttemptHistory]]:
    for part in table.receipts.held(ticket, records):
        known = table.changes.latest_redelivery(part.start)
        assert known is not None, "it is out"
        yield part, AttemptHistory(known.failures, known.deaths)


def joined(table: LeaseTable) -> dict[Transaction, list[tuple[int, Range]]]:
    """Return the tickets and offset ranges of the messages that each transaction has taken over."""
    found: dict[Transaction, list[tuple[int, Range]]] = {}
    for offset in sorted(table.receipts.joined):
        known = table.changes.latest_redelivery(offset)
        if known is not None and known.transaction is not None:
            messages = found.setdefault(Transaction(*known.transaction), [])
            messages.append((known.ticket, Range(offset, offset + 1)))
    return found


def end(
    table: LeaseTable, caller: object, transaction: Transaction, now_ms: int, *, is_committed: bool
) -> int:
    """Settle a committed transaction's messages, or release an aborted one's without a failure. Return how
    many answers will report that this is stored.
    """
    messages = joined(table).get(transaction, [])
    if not messages and table.changes.has_changes:
        # A repeated marker must wait for the first one's step: the coordinator then forgets the outcome.
        table.changes.pending.answers.append(Settled(caller, ()))
        return 1
    verdict = Verdict.ACK if is_committed else Verdict.RELEASE
    for ticket, records in messages:
        known = table.changes.latest_redelivery(records.start)
        assert known is not None, "it is out"
        table.receipts.end(records)
        tried = AttemptHistory(known.failures, known.deaths)
        table.outcomes.conclude(Settlement(caller, ticket, records, verdict), [records], tried, now_ms)
    return len(messages)
