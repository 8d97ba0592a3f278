"""An attempt that is past its time limit, and still runs when its worker stops.

Its failure is stored, but its message is not settled, since that would free its slot. The message comes again
when the body or its process has ended, and the next worker then does what the settlement would have.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond._core.tasks.attempts import wait_after
from millpond._core.tasks.port import Lease
from millpond._core.tasks.status import Status
from millpond._core.worker.messages import LocalHolder, Message
from millpond.wire.record import NO_HEADERS

REMARK: Final = ", and still ran when its worker stopped"
"""The end of the stored error's message. Workers of all versions have to agree on it."""
EARLY_SECONDS: Final = 1.0
"""How early a retry may begin, since the clocks of workers differ."""


def detached_lease(lease: Lease) -> Lease:
    """Return a lease of the same attempt whose outcome reaches no queue."""
    message: Message[None, None] = Message("", 0, 0, 0, None, None, NO_HEADERS)
    message.lease = LocalHolder(lease.attempt - 1)
    return message


def waits_for_retry(status: Status, lease: Lease, waits: Sequence[float], now_ms: int) -> bool:
    """After an abandoned attempt, let the queue count it and wait. Returns whether the message is settled."""
    if not status.errors or not (last := status.errors[-1]).message.endswith(REMARK):
        return False
    if (attempt := last.attempt - status.earlier_attempts) < 1:  # the job was retried by hand since
        return False
    left_s = max(0.0, (wait_after(waits, attempt) or 0.0) - (now_ms - last.at_ms) / 1000)
    if lease.attempt == attempt:
        lease.nack(left_s, f"{last.type}: {last.message}")
    elif left_s > EARLY_SECONDS:  # the queue has counted a lost worker
        lease.release(left_s)
    return lease.outcome is not None
