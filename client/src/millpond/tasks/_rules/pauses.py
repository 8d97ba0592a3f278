"""Pauses, resumes and lists order values, and skips failed jobs (rule J28), for `App` and `TaskAdmin`."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from millpond._jobs.call import LABEL_CHARACTERS_MAX, digest_of_order, is_id, lent_fifo
from millpond._jobs.owner.commands import ListPaused, PausedFifos, SetPaused, Skip
from millpond._jobs.owner.ordering import Fifo, decode_fifo
from millpond._jobs.owner.records import owned_of
from millpond.tasks._rules.owner_client import ask, read_status
from millpond.tasks._rules.port import Port
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import InvalidConfig
from millpond.wire.jobs import FIFO

_FAILURE_ID: Final = re.compile(r"(.+):([^:]+):([0-9]{1,9})")
"""Matches `Status.failure_id`."""


@dataclass(frozen=True, kw_only=True)
class PausedOrder(AsDict):
    """An order value whose jobs do not start."""

    order: str
    """The value, up to its first 1,000 characters."""
    failed_job: str | None
    """The ID of the job whose failure has paused the value, if any."""
    failure_id: str | None = field(default=None, compare=False)
    """The ID of that failure, to pass to `App.skip`."""
    is_requested: bool
    """Whether `pause` was called for the value. A retry of the failed job does not lift such a pause."""


def _fifo_name(order: str) -> str:
    if not isinstance(order, str):
        raise InvalidConfig(key="order", reason=f"must be the filled-in template as a string, not {order!r}")
    return digest_of_order(order)


async def read_fifo(port: Port, name: str) -> Fifo | None:
    """Return a FIFO, unless it is empty and not paused."""
    (stored,) = await port.get([FIFO + name])
    return None if stored.value is None else decode_fifo(stored.value)


async def pause_order(port: Port, order: str) -> None:
    """Pause a value."""
    await ask(port, SetPaused(_fifo_name(order), order[:LABEL_CHARACTERS_MAX]))


async def resume_order(port: Port, order: str) -> PausedOrder | None:
    """Lift a value's requested pause. Returns the state before."""
    fifo = await read_fifo(port, name := _fifo_name(order))
    is_requested = fifo is not None and fifo.paused_label is not None
    await ask(port, SetPaused(name, None))  # even if it is not paused, so that permissions are checked
    seen = {""}  # the reads are no snapshot, and could lead in a circle
    # A failed child may run within its ancestor's turn.
    while fifo is not None and fifo.job not in seen:
        seen.add(fifo.job)
        if failure_id := await _failure_of(port, fifo.job):  # the FIFO may not show a failure yet
            return PausedOrder(
                order=order, failed_job=fifo.job, failure_id=failure_id, is_requested=is_requested
            )
        fifo = await read_fifo(port, lent_fifo(name, fifo.job))
    return PausedOrder(order=order, failed_job=None, is_requested=True) if is_requested else None


async def _failure_of(port: Port, job: str) -> str | None:
    status = await read_status(port, job)
    return None if status is None else status.failure_id


async def skip_failure(port: Port, failure_id: str) -> bool:
    """Let a job give up the place that it has kept through this failure. Returns whether it still had it."""
    parts = _FAILURE_ID.fullmatch(failure_id) if isinstance(failure_id, str) else None
    if parts is None or not is_id(parts[1]):
        reason = f"{failure_id!r} is not a failure ID; `millpond tasks status` lists them as FAILURE ID"
        raise InvalidConfig(key="failure_id", reason=reason)
    skip = Skip(parts[1], parts[2], int(parts[3]))
    was_current = await _failure_of(port, skip.job) == failure_id
    await ask(port, skip)
    status = await read_status(port, skip.job)  # a retry may have come in between
    return was_current and (status is None or owned_of(status).retries == skip.retries)


async def paused_orders(port: Port, limit: int) -> list[PausedOrder]:
    """Return up to `limit` paused values, sorted by value."""
    if type(limit) is not int or limit < 1:
        raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit!r}")
    found: dict[str, PausedOrder] = {}
    for owner in await port.owners():
        page = PausedFifos(("",), has_more=True)
        while page.has_more and len(found) < limit:
            answer = await ask(port, ListPaused(owner, page.fifos[-1]))
            assert isinstance(answer, PausedFifos), "any other answer is a refusal"
            page = answer
            for name, stored in zip(
                page.fifos, await port.get([FIFO + it for it in page.fifos]), strict=True
            ):
                if stored.value is not None and (fifo := decode_fifo(stored.value)).label is not None:
                    found[name] = PausedOrder(
                        order=fifo.label,
                        failed_job=None if fifo.failed_label is None else fifo.job,
                        failure_id=None if fifo.failed_label is None else await _failure_of(port, fifo.job),
                        is_requested=fifo.paused_label is not None,
                    )
    return sorted(found.values(), key=lambda paused: paused.order)[:limit]
