"""Settles messages of work queues as part of a transaction, in partitions that this broker leads.

A message that has *joined* a transaction stays out until that ends. A commit settles the message, and an
abort releases it (`core/queues/joining.py`). `service.py` passes on the joins of clients, and the ends that
transaction coordinators report.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from millpond.wire.errors import MillpondError
from millpond.wire.ranges import Range
from millpond_broker.coordinators.transaction_inquiry import POLL_SECONDS, Ask, TransactionInquiry
from millpond_broker.core.queues import joining
from millpond_broker.core.queues.leases import Settled
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.requests import Inquiry
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.receipt_calls import ReceiptCall
from millpond_broker.system import Clock
from millpond_broker.ticks import next_tick
from millpond_broker.transactions.markers import Marker

END_SECONDS_MAX = 5.0
"""The timeout for storing that messages are released. After it, their transaction is asked about again."""


class TransactionalMessages:
    """Ties queue messages to transactions.

    `run` is its task, which asks for the outcome of transactions whose end has not been reported.
    """

    def __init__(self, dispatchers: Dispatchers, clock: Clock, ask: Ask) -> None:
        self._dispatchers = dispatchers
        self._clock = clock
        self._inquiry = TransactionInquiry(clock, ask)

    async def join(
        self, dispatcher: Dispatcher, transaction: Transaction, held: Sequence[tuple[int, Range]]
    ) -> Sequence[Range]:
        """Make messages part of a transaction. Return the ranges that the caller no longer held."""
        async with ReceiptCall(dispatcher) as call:
            joining.join(await call.wait_for_table(), call.caller, transaction, held)
            (answer,) = await call.answers(1, is_urgent=True)
            assert isinstance(answer, Settled), "it names what was lost"
            return answer.lost

    async def end(self, marker: Marker) -> None:
        """Apply the end of a transaction to a group's queue. Returns when that is stored."""
        assert marker.group, "it is about messages"
        async with ReceiptCall(self._dispatchers.of(marker.group, marker.topic_id, marker.partition)) as call:
            answers = joining.end(
                await call.wait_for_table(),
                call.caller,
                marker.transaction,
                self._clock.now_ms(),
                is_committed=marker.is_committed,
            )
            if answers:
                await call.answers(answers, is_urgent=True)

    async def run(self) -> None:
        """Release the messages of aborted transactions, until cancelled."""
        while True:
            await next_tick(POLL_SECONDS)
            for aborted in await self._inquiry.find_aborted(self._open_transactions()):
                topic_id = bytes.fromhex(aborted.topic_id)
                marker = Marker(topic_id, aborted.partition, aborted.transaction, False, aborted.group)
                with suppress(MillpondError, TimeoutError):  # the transaction is asked about again
                    async with asyncio.timeout(END_SECONDS_MAX):
                        await self.end(marker)

    def _open_transactions(self) -> list[Inquiry]:
        """Return an inquiry for each transaction that holds messages, in each queue and partition."""
        inquiries: list[Inquiry] = []
        for dispatcher in self._dispatchers:
            table = dispatcher.table
            if table is not None and table.receipts.joined:
                group, topic_id, partition = dispatcher.key
                inquiries += [
                    Inquiry(transaction, 0, topic_id, partition, group)
                    for transaction in joining.joined(table)
                ]
        return inquiries
