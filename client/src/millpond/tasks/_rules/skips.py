"""Counts the skipped periodic runs of each task (rule J27). `ticks` counts, and `tasks status` reads."""

from __future__ import annotations

import zlib
from typing import Final

from msgspec import Struct, json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.status import FAILED_MS
from millpond.tasks._rules.port import Port, update

REMEMBERED_MAX: Final = 200
"""How many skipped runs are recognised if their ticks come again. A schedule makes up fewer runs."""


class Skips(Struct, frozen=True):
    """A task's skipped runs. The key expires when none was skipped for as long as a failed job is kept."""

    count: int = 0
    due_ms: int = 0
    """When the latest was due."""
    recent: tuple[int, ...] = ()
    """Checksums of the ids that were counted last."""


_decode: Final = json.Decoder(Skips).decode


async def count_skip(port: Port, run: TaskCall) -> bool:
    """Count a skipped run. Returns False if it was counted before."""
    checksum = zlib.crc32(run.id.encode())
    is_new = False

    def counted(value: bytes | None) -> bytes | None:
        nonlocal is_new
        old = _decode(value or b"{}")
        is_new = checksum not in old.recent
        recent = (*old.recent, checksum)[-REMEMBERED_MAX:]
        return encode(Skips(old.count + 1, max(old.due_ms, run.enqueued_ms), recent)) if is_new else None

    await update(port, f"skipped:{run.task}", counted, ttl_ms=FAILED_MS)
    return is_new


async def read_skips(port: Port, tasks: list[str]) -> dict[str, Skips]:
    """Return the skipped runs of those of these tasks that have any."""
    stored = await port.get([f"skipped:{task}" for task in tasks]) if tasks else []
    return {task: _decode(value) for task, (value, _) in zip(tasks, stored, strict=True) if value}
