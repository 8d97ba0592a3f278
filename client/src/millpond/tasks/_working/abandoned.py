"""Handles an *abandoned* attempt: one that is past its time limit, and still runs when its worker stops.

The worker stores the attempt's failure, but does not settle its message, since that would free the job's slot
while the body runs. The message comes again when the body or its process has ended. The next worker then does
what settling would have done: it lets the queue count the attempt, and wait before the retry.

`dispatch` stores such a failure, and `handling` recognises it at the next delivery.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond._jobs.status import Status
from millpond.tasks._rules.attempts import wait_after
from millpond.tasks._rules.port import Lease

REMARK: Final = ", and still ran when its worker stopped"
"""The end of an abandoned attempt's error message, by which the next worker recognises it. Workers of all
versions have to agree on this text.
"""
EARLY_SECONDS: Final = 1.0
"""How early a retry may begin, since the clocks of workers differ."""


def was_abandoned(status: Status | None) -> bool:
    """Whether a job's last failure was that of an abandoned attempt."""
    return status is not None and bool(status.errors) and status.errors[-1].message.endswith(REMARK)


def waits_for_retry(status: Status, lease: Lease, waits: Sequence[float], now_ms: int) -> bool:
    """If a job's last attempt was abandoned, give its message back until its retry is due. Returns whether
    the message is settled. `waits`: the seconds before each retry.
    """
    if not was_abandoned(status):
        return False
    last = status.errors[-1]
    attempt = last.attempt - status.earlier_attempts  # as the queue counts it
    if attempt < 1:  # the job has been retried by hand since
        return False
    waited_s = (now_ms - last.at_ms) / 1000
    left_s = max(0.0, (wait_after(waits, attempt) or 0.0) - waited_s)
    if lease.attempt == attempt:  # the queue has not counted the attempt yet
        lease.nack(left_s, f"{last.type}: {last.message}")
    elif left_s > EARLY_SECONDS:  # the queue has counted it, as that of a lost worker
        lease.release(left_s)
    return lease.outcome is not None
