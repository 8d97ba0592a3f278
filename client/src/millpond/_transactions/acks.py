"""The messages of workers that a transaction acknowledges: they are settled if, and only if, it commits.

Each `Steps` (`steps.py`) has one `Acks`.
"""

from __future__ import annotations

from typing import Any

from millpond._core.producer.transaction import TransactionWrites
from millpond._core.worker.messages import Message, Verdict, fail_unreadable, has_unchecked_error
from millpond._transactions.participant import Participant
from millpond._transport.producer.transactional import Transactional
from millpond.wire.errors import (
    InvalidRequest,
)


class Acks(Participant):
    """The messages that one transaction acknowledges."""

    def __init__(self) -> None:
        self._messages: list[Message[Any, Any]] = []
        self._unreadable: list[Message[Any, Any]] = []
        """Messages with an unchecked error. They are dead-lettered after the commit instead."""

    def add(self, message: Message[Any, Any], writes: TransactionWrites) -> None:
        """Add a message to the transaction. Raises InvalidRequest if it is settled already."""
        if message.outcome is not None:
            raise InvalidRequest(reason=f"message {message.id} is settled already: {message.outcome}")
        # The outcome keeps the handler and the worker from settling the message. The lease is not told until
        # the commit, and an abort takes the outcome back.
        message.outcome = Verdict.ACK
        if has_unchecked_error(message):
            self._unreadable.append(message)
            return
        self._messages.append(message)
        writes.messages[message.lease.receipt(message)] = message.topic

    def committed(self, writes: TransactionWrites) -> None:
        for message in self._messages:
            message.committed()  # the commit settled it on the broker, so the worker forgets it
        for message in self._unreadable:
            message.outcome = None
            fail_unreadable(message)
        self._messages.clear()
        self._unreadable.clear()

    def aborted(self, producer: Transactional, writes: TransactionWrites | None) -> None:
        for message in (*self._messages, *self._unreadable):
            message.outcome = None
        self._messages.clear()
        self._unreadable.clear()
