"""Decides whether a legacy SDK's message counts. Such a message has a *claim*: the versions of the keys
that its sender saw.

The sender writes the job's status after it has sent the message, on the condition of those versions, and may
die in between. So the worker repeats that write. A key never gets an earlier version back, so sender and
worker reach the same verdict. Ask `counts` before such a message is admitted.
"""

from __future__ import annotations

from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall, encode
from millpond._jobs.ids import UNIQUE
from millpond._jobs.owner.commands import Cancel
from millpond._jobs.owner.records import is_closed
from millpond._jobs.owner.unique import UniqueKey, decode_key
from millpond._jobs.status import JOB, Status, put_of, status_in
from millpond.tasks._rules.batches import read_record
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import ask
from millpond.tasks._rules.port import Lease, Port


async def counts(jobs: Jobs, call: TaskCall, lease: Lease) -> bool:
    """Return whether the job's status names this message, after completing its claim."""
    port = jobs.port
    claim = call.claim
    assert claim is not None, "a plain message counts anyway"
    (stored,) = await port.get([JOB + call.id])
    before = status_in(stored)
    is_open = stored.version == claim.version and _is_replaceable(before)
    if is_open and await _has_key(port, call):
        (stored,) = await port.put([put_of(_opened(call, before), claim.version, port.now_ms())])
    status = status_in(stored)
    if status is None or status.call.token != call.token:
        return False

    # A member may be sent after its batch was cancelled, by somebody who dies before taking it back.
    member = call.member if call.is_fixed else None
    is_first_run = not (claim.is_retry or lease.is_redriven)
    if member is not None and is_first_run:
        record = await read_record(port, member.batch)
        if record is not None and record.is_cancelled:
            await ask(port, Cancel(call.id, withdraws=True, has_imported=True))
    return True


def _is_replaceable(status: Status | None) -> bool:
    """Whether a client can write a job's record."""
    if status is None or status.owned is None:
        return True
    # The claim's sender can replace a closed record too, so a worker must not leave such a claim undecided.
    return is_closed(status)


async def _has_key(port: Port, call: TaskCall) -> bool:
    """Take the job's unique key if the claim asks for that. Returns False if another message
    has got the key.
    """
    assert call.claim is not None, "it is being claimed"
    if call.claim.key_version is None:
        return True
    (stored,) = await port.put([Put(UNIQUE + call.key, encode(UniqueKey(call)), call.claim.key_version)])
    holder = decode_key(stored.value or b"{}").call
    return holder is not None and (holder.token, holder.claim) == (call.token, call.claim)


def _opened(call: TaskCall, before: Status | None) -> Status:
    """Return the status of a job whose message has just won its claim."""
    is_retry = call.claim is not None and call.claim.is_retry
    if before is None or not is_retry:
        return Status(call)
    return Status(
        call,
        "open",
        attempts=before.attempts,
        earlier_attempts=before.attempts,
        errors=before.errors,
        has_begun=call.is_resumed,
        is_adopted=before.is_adopted,
        has_steps=before.has_steps,
    )
