"""Tells operators which functions of steps are running, once those have run for `SLOW_MS`.

`_steps.call` surrounds each try of a function. The note of its pass is written in the background, so no step
waits for it, and a quick one costs no write.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from millpond._jobs.backend_types import Put
from millpond._jobs.call import encode
from millpond._jobs.status import FAILED_MS
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.running_steps import RunningFunction
from millpond.wire.errors import MillpondError

if TYPE_CHECKING:
    from millpond.tasks.session import AppSession

SLOW_MS: Final = 1000
LOOK_SECONDS: Final = 0.5
"""How often the note is brought up to date."""
NAMED_MAX: Final = 20
"""How many functions a note names. Those that began first are the most likely to hang."""
OVERRUN_MS: Final = 60_000
"""The note expires this long after the attempt's time limit, or after its last function."""


_Note = tuple[str, float]
"""The key of a pass's note, and the time limit of its attempt in seconds."""


class SlowSteps:
    """The running functions of all passes of one session. One writer is at work while there are any."""

    def __init__(self, session: AppSession) -> None:
        self._session = session
        self._lock = threading.Lock()
        self._running: dict[tuple[_Note, RunningFunction], int] = {}
        """When each function began by this machine's clock, the earliest first."""
        self._has_writer = False

    def begin_try(self, note: _Note, function: RunningFunction) -> None:
        """Note that a function begins, in any thread."""
        with self._lock:
            self._running[note, function] = self._session.now_ms()
            needs_writer = self._session.has_real_time and not self._has_writer
            self._has_writer |= needs_writer
        if needs_writer:
            self._session.start(self._keep_notes, self._note_writer_ended)

    def end_try(self, note: _Note, function: RunningFunction) -> None:
        with self._lock:
            self._running.pop((note, function), None)

    def _note_writer_ended(self) -> None:
        self._has_writer = False

    async def _keep_notes(self, jobs: Jobs) -> None:
        import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

        noted: dict[_Note, list[RunningFunction]] = {}
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            slow = self._slow_functions()
            writes = [
                _write_of(note, slow.get(note, []))
                for note in slow | noted
                if slow.get(note) != noted.get(note)
            ]
            if writes:
                with suppress(MillpondError):  # the next round repeats it, if a function still runs
                    await jobs.port.put(writes)
                    noted = slow
            with self._lock:
                if not (self._running or slow):
                    self._note_writer_ended()
                    return

    def _slow_functions(self) -> dict[_Note, list[RunningFunction]]:
        before_ms = self._session.now_ms() - SLOW_MS
        slow: dict[_Note, list[RunningFunction]] = {}
        with self._lock:
            for (note, function), at_ms in self._running.items():
                if at_ms <= before_ms:
                    slow.setdefault(note, []).append(function)
        return slow


def _write_of(note: _Note, functions: list[RunningFunction]) -> Put:
    key, limit_s = note
    ttl_ms = round(min(1000 * limit_s + OVERRUN_MS, FAILED_MS)) if functions else OVERRUN_MS
    return Put(key, encode(functions[:NAMED_MAX]), None, ttl_ms)
