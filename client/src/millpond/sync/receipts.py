"""The synchronous version of `Client.receipts`.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from millpond import receipts as asyncio_receipts
from millpond._runtime.loop_thread import LoopThread

T = TypeVar("T")
P = ParamSpec("P")


def _as_blocking(
    method: Callable[Concatenate[asyncio_receipts.Receipts, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Receipts, P], T]:
    """Turn a method of the asyncio class into a blocking one."""

    @wraps(method)
    def call(self: Receipts, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(partial(method, self._inner, *args, **kwargs))

    return call


class Receipts:
    """An API for receiving and settling work queue messages without a worker.

    Access it as `Client.receipts`. Any client that has a message's receipt can settle the message. It is
    thread-safe.
    """

    def __init__(self, inner: asyncio_receipts.Receipts, thread: LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    receive = _as_blocking(asyncio_receipts.Receipts.receive)
    """Receive and lease messages from a work queue.

    Settle each message with `Receipts.settle` before its lease expires. Otherwise, the attempt counts as
    failed, and the message is redelivered. An ordered queue delivers a key's next message only after the
    previous one is settled.

    Args:
        topic: The name of an existing topic.
        group: The queue's group name.
        max_messages: Maximum messages to return, from 1 to 10,000.
        wait: Seconds to wait for the first message.
        lease: Seconds for which each message is leased. None uses the queue's setting.
        timeout: Seconds to wait for brokers to respond. None means the client's timeout.

    Returns:
        The leased messages. The list is empty if no message was ready, or if a pause or a limit is
        holding messages back.

    Raises:
        UnknownTopic: The topic does not exist.
        InvalidRequest: `max_messages`, `wait` or `lease` is out of range.
        MillpondError: A partition did not respond within `timeout`, and the others had no messages. That
            partition's error is raised.
    """
    settle = _as_blocking(asyncio_receipts.Receipts.settle)
    """Settle messages by their receipts, regardless of which client received them.

    Args:
        outcomes: An `Outcome` for each message.
        timeout: Seconds to wait. None means the client's timeout.

    Returns:
        For each outcome, in order, None if it is durable, or else the error. The error is `LeaseLost` if
        the message was no longer leased under that receipt.

    Raises:
        InvalidRequest: A receipt is malformed, or an outcome is invalid. Nothing is settled.
    """
    extend = _as_blocking(asyncio_receipts.Receipts.extend)
    """Extend the leases of received messages.

    Args:
        receipts: The `Received.receipt` of each message.
        lease: Seconds from now until the leases expire.
        timeout: Seconds to wait. None means the client's timeout.

    Returns:
        For each receipt, in order, None if its lease was extended, or else the error. The error is
        `LeaseLost` if the message was no longer leased under that receipt.

    Raises:
        InvalidRequest: A receipt is malformed, or `lease` is not positive.
    """
