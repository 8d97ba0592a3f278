"""The keys in which legacy SDKs have noted which other job stands for a call, or which call waits.

Today's callers read these keys, in `jobs` and `batches`, so that a call that a legacy SDK has sent before
does not run again.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, json

from millpond._jobs.call import TaskCall
from millpond._jobs.owner.commands import Enqueue
from millpond.tasks._rules.port import Port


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
