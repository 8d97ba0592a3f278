"""The keys in which released SDKs have noted which other job stands for a call."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

from millpond._core.tasks.owner.commands import Enqueue
from millpond._core.tasks.port import Port


def found_key(job: str, enqueued_ms: int) -> str:
    """Return the key that says which other job a call has found."""
    return f"found:{enqueued_ms}:{job}"


async def found_by_released(port: Port, commands: Sequence[Enqueue]) -> dict[int, str]:
    """Return, by position, the jobs that these calls found when a released SDK sent them before."""
    keys = {}
    for at, command in enumerate(commands):
        call, request = command.call, command.request
        if request.is_stored and (call.key or request.is_named):
            keys[at] = found_key(call.id, call.enqueued_ms)
            if request.is_named and call.is_debounced:
                keys[at] += f":{zlib.crc32(call.arguments)}"
    notes = zip(keys, await port.get(list(keys.values())), strict=True) if keys else ()
    return {at: note.value.decode() for at, note in notes if note.value is not None}
