"""Which jobs a list or a count has, and in which order (rule J10).

Owners and callers share this module, so they agree.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from msgspec import Struct

from millpond._jobs.call import TaskCall
from millpond._jobs.control_messages import purpose_of
from millpond._jobs.status import State, Status, View

_ID_BYTES: Final = 16
_ENQUEUED_MS_MAX: Final = (1 << 48) - 1
_GENERATED: Final = re.compile(r"[0-9a-f]{32}")


class Selection(Struct, frozen=True, omit_defaults=True):
    """The jobs in these states. `tasks` has full names, or their last parts; if it is empty, all count."""

    states: tuple[State, ...]
    tasks: tuple[str, ...] = ()
    queue: str | None = None
    waiting: bool | None = None
    """True: only the jobs that have `View.is_waiting`. False: only the others. None: all."""

    def has_state(self, state: str, *, is_waiting: bool) -> bool:
        return state in self.states and self.waiting in (None, is_waiting)

    def has_view(self, view: View) -> bool:
        return self.has_state(view.state, is_waiting=view.is_waiting)

    def has_task(self, task: str, queue: str) -> bool:
        if self.queue not in (None, queue):
            return False
        if not self.tasks:
            return True
        return task in self.tasks or task.rpartition(".")[2] in self.tasks


class Position(NamedTuple):
    """The place of a job in lists. Compare `order`, and not the tuple."""

    enqueued_ms: int
    id: str

    @classmethod
    def of(cls, call: TaskCall) -> Position:
        return cls(call.enqueued_ms, call.id)

    @classmethod
    def with_number(cls, number: int, job: str) -> Position:
        """Return the position of a job that a catalog has under this number."""
        return cls(number >> 8 * _ID_BYTES, job)

    @property
    def number(self) -> int:
        """The position in a catalog: the time, followed by the first bytes of the id. Jobs of one millisecond
        share a number if their chosen ids begin alike.
        """
        if _GENERATED.fullmatch(self.id):
            start = bytes.fromhex(self.id)
        else:
            start = self.id.encode()[:_ID_BYTES].ljust(_ID_BYTES, b"\0")
        enqueued_ms = min(max(0, self.enqueued_ms), _ENQUEUED_MS_MAX)
        return enqueued_ms << 8 * _ID_BYTES | int.from_bytes(start)

    @property
    def order(self) -> tuple[int, str]:
        """The key by which lists are sorted. It is greater for a newer job."""
        return self.number, self.id


def is_listed(call: TaskCall) -> bool:
    """Whether users see a job. They do not see the continuation with which a legacy SDK wakes a parent."""
    return purpose_of(call) != "wake"


def catalog_state(status: Status) -> State | None:
    """Return the state under which a catalog has a job. None: only its queue can tell, or it is no job yet.

    A job that a catalog has as failed counts only while it has its dead letter.
    """
    if status.is_tentative or not is_listed(status.call):
        return None
    if status.phase == "failing":
        return "failed"
    if status.is_final or status.phase == "held":
        return View(status).state
    return None
