"""Edits: debounced calls that come while their job runs, and whose id or unique key forbids a second job.

An edit waits as an errand, which enqueues it when that job has ended. A key names the latest edit, so that
the earlier ones are dropped. As with jobs, the message comes first.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import Call, encode
from millpond._core.tasks.port import Port, update
from millpond._core.tasks.status import FAILED_MS


class Edit(Struct, frozen=True):
    """The content of the errand. `number` orders the edits of one millisecond."""

    call: Call
    number: int


class Latest(Struct, frozen=True):
    """The latest edit of a job."""

    order: tuple[int, int] = (0, 0)
    """When it was enqueued, and its number."""
    job: str = ""
    """The job that stands for it. It is empty while the edit waits."""
    errand: tuple[str, str] | None = None
    """The lane and the key of its message, while it waits."""
    after: str = ""
    """The job for whose end it waits, or has waited."""

    def outdates(self, order: tuple[int, int]) -> bool:
        return (self.order, bool(self.job)) > (order, False)


NO_EDIT: Final = Latest()
decode_edit: Final = json.Decoder(Edit).decode
_decode_latest: Final = json.Decoder(Latest).decode


def key_of_edits(call: Call) -> str:
    """Return the key that names the latest edit of a call's job."""
    return f"edit:{call.key or call.id}"


def latest_in(value: bytes | None) -> Latest:
    """Decode the value of that key."""
    return NO_EDIT if value is None else _decode_latest(value)


async def latest_edit(port: Port, call: Call) -> Latest:
    """Read the latest edit of a call's job."""
    return latest_in((await port.get([key_of_edits(call)]))[0].value)


async def note_edit(port: Port, call: Call, edit: Latest) -> None:
    """Store an edit as the latest, unless there is a later one."""
    ttl_ms = FAILED_MS + max(0, call.last_due_ms - port.now_ms())

    def later(value: bytes | None) -> bytes | None:
        known = latest_in(value)
        after = edit.after or (known.after if known.errand else "")
        return None if known.outdates(edit.order) else encode(replace(edit, after=after))

    await update(port, key_of_edits(call), later, ttl_ms=ttl_ms)
