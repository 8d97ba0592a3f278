"""The keys in which legacy SDKs have noted which other job stands for a call, or which call waits.

Today's callers read these keys, in `jobs` and `batches`, so that a call that a legacy SDK has sent before
does not run again. They write only the time of a waiting edit, which legacy callers need.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.owner.commands import Accepted, Enqueue
from millpond._jobs.status import DONE_MS_MIN
from millpond.tasks._rules.port import Port, update


class LatestEdit(Struct, frozen=True):
    """The latest edit of a job. A legacy caller reads it to learn which job its call has got."""

    order: tuple[int, int] = (0, 0)
    """The edit's time, and a number that orders the edits of one millisecond."""
    job: str = ""
    """The job that the edit has got. It is empty while the edit waits."""
    errand: tuple[str, str] | None = None
    """The lane and the key of the repair message that carries the edit, while that waits."""
    after: str = ""
    """The job for whose end the edit waits, or has waited."""

    def outdates(self, order: tuple[int, int]) -> bool:
        """Whether the edit with this order has nothing left to do: a later one exists, or it
        has got its job.
        """
        if self.order == order:
            return bool(self.job)
        return self.order > order


decode_latest_edit: Final = json.Decoder(LatestEdit).decode


def latest_edit_key(call: TaskCall) -> str:
    """Return the key of the `LatestEdit` for a debounced call."""
    return f"edit:{call.key or call.id}"


async def after_legacy_edit(port: Port, call: TaskCall) -> TaskCall:
    """Give a new debounced call a time after that of a legacy caller's edit, whatever its clock said."""
    (stored,) = await port.get([latest_edit_key(call)])
    latest_ms, _ = decode_latest_edit(stored.value or b"{}").order
    return replace(call, enqueued_ms=max(call.enqueued_ms, latest_ms + 1))


async def note_waiting_edit(port: Port, call: TaskCall, accepted: Accepted) -> None:
    """Let a legacy caller give its next edit a time after that of a call that waits at the job's owner."""
    order = accepted.edit_ms, 0

    def with_order(value: bytes | None) -> bytes | None:
        if decode_latest_edit(value or b"{}").order > order:
            return None
        return encode(LatestEdit(order, accepted.job))

    await update(port, latest_edit_key(call), with_order, ttl_ms=DONE_MS_MIN)


def found_key(job: str, enqueued_ms: int) -> str:
    """Return the key that says which other job a call has found."""
    return f"found:{enqueued_ms}:{job}"


async def found_by_legacy(port: Port, commands: Sequence[Enqueue]) -> dict[int, str]:
    """Return, by position, the jobs that these calls found when a legacy SDK sent them before."""
    keys = {}
    for at, command in enumerate(commands):
        call = command.call
        request = command.request
        may_find_other_job = call.key or request.is_named
        if request.is_stored and may_find_other_job:
            keys[at] = found_key(call.id, call.enqueued_ms)
            if request.is_named and call.is_debounced:
                keys[at] += f":{zlib.crc32(call.arguments)}"
    if not keys:
        return {}
    notes = zip(keys, await port.get(list(keys.values())), strict=True)
    return {at: note.value.decode() for at, note in notes if note.value is not None}
