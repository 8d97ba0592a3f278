"""The errors that arise in a client: timeouts, failed deliveries, and a cluster that cannot be reached."""

from __future__ import annotations

from typing import Any, TypeVar

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


class BufferFull(MillpondError, code=ErrorCode.BUFFER_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The producer's buffer is too full to accept the record."""

    buffer_bytes: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the producer's buffer of {buffer_bytes} bytes is full"


class DeliveryTimeout(
    MillpondError, TimeoutError, code=ErrorCode.DELIVERY_TIMEOUT, status="DEADLINE_EXCEEDED"
):
    """A record was not acknowledged in time.

    `outcome` says whether the record may have been written.
    """

    timeout: float
    outcome: Outcome = Outcome.UNKNOWN
    reason: str = ""
    """What the call was waiting for, if known. If the error has a `__cause__`, this is its message."""
    retriable: bool = False
    """Whether the cause is retriable."""
    message = "no acknowledgement within {timeout:g} s"

    def __str__(self) -> str:
        return _with_reason(super().__str__(), self.reason)


class OperationTimeout(
    MillpondError, TimeoutError, code=ErrorCode.OPERATION_TIMEOUT, status="DEADLINE_EXCEEDED", retriable=True
):
    """A call did not complete within its `timeout`.

    `outcome` says whether the operation may have taken effect.
    """

    what: str
    timeout: float
    reason: str = ""
    """What the call was waiting for, if known. If the error has a `__cause__`, this is its message."""
    retriable: bool = True
    """Whether the cause, if known, is retriable."""
    outcome: Outcome = Outcome.UNKNOWN
    message = "{what} did not end within {timeout:.3g} s"

    def __str__(self) -> str:
        return _with_reason(super().__str__(), self.reason)


T = TypeVar("T", DeliveryTimeout, OperationTimeout)


def caused(error: T, cause: MillpondError | None) -> T:
    """Return a timeout error with its cause: chained, included in the message, and retriable if the cause is.

    `cause` is None if it is not known.
    """
    if cause is not None:
        error.reason = _message_with_causes(cause)
        error.retriable = cause.retriable
    error.__cause__ = cause  # also None, so that an exception being handled is not shown as the cause
    return error


def _message_with_causes(cause: MillpondError) -> str:
    """The message of an error and of its own cause, unless the first includes the second."""
    behind = cause.__cause__
    if isinstance(cause, DeliveryTimeout | OperationTimeout) or not isinstance(behind, MillpondError):
        return str(cause)
    return f"{cause}: {_message_with_causes(behind)}"


def _with_reason(text: str, reason: str) -> str:
    return f"{text}: {reason}" if reason else text


class DeliveryFailed(MillpondError, code=ErrorCode.DELIVERY_FAILED, status="ABORTED"):
    """Some sends failed, and their results were never awaited.

    `count` is the number of failed records, and `first` is the first error.
    """

    count: int
    first: BaseException
    outcome = Outcome.UNKNOWN  # for all of this class
    message = "{count} records were not delivered; the first: {first}"


class PartialDelivery(MillpondError, code=ErrorCode.PARTIAL_DELIVERY, status="ABORTED"):
    """Some of the records in a call failed.

    `failed` maps the index of each failed record to its error. `result` contains the results for the other
    records.
    """

    result: Any
    failed: dict[int, MillpondError]
    outcome = Outcome.UNKNOWN  # for all of this class
    message = "some records of the call were not delivered; see .failed"

    def __str__(self) -> str:
        first = next(iter(self.failed.values()), None)
        return super().__str__() + ("" if first is None else f". The first error: {first}")


class ClientClosed(MillpondError, code=ErrorCode.CLIENT_CLOSED, status="CANCELLED"):
    """The client, producer, consumer or other object is closed, or is not open yet.

    Replace a closed object with a new one. Open a new asyncio object with `async with` or `await`.
    """

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "this {what} is closed"
    _is_unopened = False

    def __str__(self) -> str:
        if self._is_unopened:
            return f"this {self.what} is not open yet: await it, or enter it with `async with`"
        return super().__str__()


class ForkedClient(MillpondError, code=ErrorCode.FORKED_CLIENT, status="FAILED_PRECONDITION"):
    """An object created before a fork was used in the child process.

    Create a new one in the child, after the fork.
    """

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "this {what} was opened before fork(); open it after the fork instead, in the child"


class ClusterUnavailable(
    MillpondError, code=ErrorCode.CLUSTER_UNAVAILABLE, status="UNAVAILABLE", retriable=True
):
    """No broker could be reached, or a partition's leader is unreachable.

    In the second case, `leader_of` names the partition. `tried` maps each address to its error.
    """

    tried: dict[str, str]
    outcome = Outcome.UNKNOWN  # for all of this class
    leader_of: str = ""
    """The partition, as `topic-partition`. Empty if any broker could have handled the request."""

    def __str__(self) -> str:
        tried = ", ".join(
            f"{address} ({reason})" if address else reason for address, reason in self.tried.items()
        )
        whom = f"the leader of {self.leader_of} could not" if self.leader_of else "no broker could"
        return f"{whom} be reached: {tried or 'no address is known'}"
