"""A call that concerns one delivery: it waits until that has its state, and until a change is stored."""

from __future__ import annotations

import asyncio
from itertools import count
from types import TracebackType
from typing import Final, Self

from millpond.wire.errors import MillpondError
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.flush_timer import AWAITED_MS

_numbers: Final = count(1)


class ReceiptCall:
    """See the module. A `Taker` for as long as it is entered. The caller has the deadline."""

    def __init__(self, delivery: Dispatcher, messages_max: int = 0) -> None:
        """`messages_max`: how many messages it waits for."""
        self.worker = f"call #{next(_numbers)}"
        self.caller: Final = (self, 0)
        """For what is to be stored."""
        self._delivery = delivery
        self.credit = messages_max
        self._answers: list[Answer] = []
        self._error: MillpondError | None = None
        self._moved = asyncio.Event()

    async def __aenter__(self) -> Self:
        self._delivery.join(self)
        return self

    async def __aexit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self._delivery.leave(self)

    async def loaded(self) -> LeaseTable:
        """Wait until its state is there."""
        while self._delivery.delivery is None:
            await self.move()
        return self._delivery.delivery

    async def answers(self, count: int = 1) -> list[Answer]:
        """Wait until what was changed with `caller` is stored."""
        self._delivery.gathering.hurry(AWAITED_MS)
        self._delivery.wake()
        while len(self._answers) < count:
            await self.move()
        return self._answers

    async def move(self) -> None:
        """Wait until something has changed. Raises why nothing comes any more."""
        if self._error is not None:
            raise self._error
        self._moved.clear()
        await self._moved.wait()
        if self._error is not None:
            raise self._error

    # --- what the delivery says -----------------------------------------------------------------------

    def ready(self) -> int:
        self._moved.set()
        return self.credit

    def settled(self, answer: Answer) -> None:
        self._answers.append(answer)
        self._moved.set()

    def end(self, error: MillpondError) -> None:
        self._error = error
        self._moved.set()
