"""A stream to the coordinator of a transactional id, which carries the commit or abort of each transaction.

A unary call for each would cost twice as much. The stream only saves time: after any failure here, its user
`transactional` falls back to the unary `End`, which reports what has become of the transaction.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import grpc.aio

from millpond._transport.connection.channel import WRITE_ERRORS
from millpond._transport.connection.connection import Connection
from millpond.v1 import transactions_pb2 as pb
from millpond.wire.errors import MillpondError

TRANSACTIONS: Final = pb.DESCRIPTOR.services_by_name["TransactionService"]


class EndStream:
    """The `EndEach` stream. It has no task of its own: the task that ends a transaction writes and reads."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._call: Any = None
        self._broker = -1

    async def tell(self, broker: int, request: Any, seconds: float) -> bool:
        """Send a request to a broker within `seconds`, on a new stream if needed. Returns whether the request
        may have arrived.
        """
        if self._call is None or self._broker != broker or self._call.done():
            self.close()
            try:
                self._call = self._connection.link(broker).stream(TRANSACTIONS, "EndEach")
            except MillpondError:
                return False
            self._broker = broker
        try:
            async with asyncio.timeout(seconds):  # a stream's first write waits for the connection
                await self._call.write(request)
        except TimeoutError:
            self.close()
        except WRITE_ERRORS as error:
            self.close()
            # gRPC raises InvalidStateError before it sends anything. Any other write may have arrived.
            return not isinstance(error, asyncio.InvalidStateError)
        except BaseException:  # cancelled in the middle: the stream cannot be used any more
            self.close()
            raise
        return True

    async def answer(self, seconds: float) -> Any:
        """Return the answer to the last request, or None if there is none and `End` has to be called."""
        if self._call is None:
            return None
        answer: Any = None
        try:
            async with asyncio.timeout(seconds):
                answer = await self._read()
        except (TimeoutError, grpc.aio.AioRpcError):
            pass
        finally:
            if answer is None:
                self.close()
        return answer

    async def _read(self) -> Any:
        """Return the next answer, or None if the stream has ended."""
        try:
            answer = await self._call.read()
        except asyncio.CancelledError:
            # Closing the channel cancels its calls, which must not look like a cancellation of this task.
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return None
        return None if answer is grpc.aio.EOF else answer

    def close(self) -> None:
        """End the stream. The next request opens another."""
        call = self._call
        self._call = None
        if call is not None and not call.done():
            call.cancel()
