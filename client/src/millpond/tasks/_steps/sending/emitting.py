"""Takes the items that a body emits, in any of its threads, and has them stored in the background (rule J15).

The first item is sent at once. While items keep coming, those of `SHARE_MS` share a write. The writes of all
jobs in a process fall on the same instants, so that they also share a request and a sync.

Each `Stepper` has an `Emitter`. `context.Current` gives it the items and the calls of steps, `call` tells it
which functions run, and `body` has it store the rest at the body's end.

A thread without the job's context emits for the running step, and gets InvalidRequest if there are several.
If the output cannot be stored, the next `emit` ends the attempt. On a full disk, a job that can store nothing
for 30 seconds goes back to its queue without using up a retry, so that others can end and free space.
"""

from __future__ import annotations

import logging
import random
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Final

from millpond.tasks._raised import RunningStep, running_step
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.output_writing import (
    OUTPUT_BYTES_MAX,
    Called,
    Emitted,
    Event,
    Tried,
    output_too_large,
    size_of,
)
from millpond.tasks._rules.passes import Overtaken
from millpond.wire.errors import InvalidRequest, MillpondError, StorageFull

if TYPE_CHECKING:
    from millpond.tasks._steps.stepper import Stepper

SHARE_MS: Final = 50
UNSTORED_BYTES_MAX: Final = 256 << 10
"""A body that has emitted this much more than is stored waits for the write."""
SPACE_WAIT_MS: Final = 30_000
"""How long output waits for space. Then its job goes back, so that jobs that free space can run (rule 73)."""
PUT_BACK_SECONDS: Final = (30.0, 120.0)
"""The job then waits for a random time between these, so that such jobs do not all come again at once."""

_log: Final = logging.getLogger("millpond")


def is_on_event_loop() -> bool:
    """Whether the calling thread runs an event loop. It does not load asyncio."""
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None  # noqa: SLF001 - documented


def running_task() -> object:
    """Return the calling asyncio task, or None."""
    return sys.modules["asyncio"].current_task() if is_on_event_loop() else None


class Emitter:
    """The output of one pass, in the process of its body."""

    def __init__(self, stepper: Stepper) -> None:
        self._stepper = stepper
        self._writer = stepper.rules.output
        self._lock = threading.Lock()
        """Guards the following fields, and keeps the events in the order in which they have happened."""
        self._after = ""
        """The latest step that the body's own branch has called."""
        self._functions: dict[RunningStep, bool] = {}
        """The functions of steps that are running, each with whether it was called in the body's thread."""
        self._has_emitted = False
        self._is_writing = False
        """Whether a writer is at work in the background, and will see the next event."""
        self._has_failed = False
        """Whether a write has failed for good, and has stopped the pass."""
        self._refused: tuple[int, int] | None = None
        """The position in the output at which a write has last found no space, and since when."""
        self._emitted_bytes = 0
        self._stored_bytes = 0
        """How many of the emitted bytes are known to be stored."""

    @property
    def _is_used(self) -> bool:
        return self._has_emitted or self._stepper.rules.has_output

    def _own_place(self) -> str | None:
        """Return the `after` of an event: where the body's own branch is, if that is the caller."""
        environment = self._stepper.environment
        if threading.get_ident() != environment.body_thread:
            return None
        if running_task() is not environment.body_task:
            return None
        return self._after

    # --- steps ------------------------------------------------------------------------------------------

    def note_call(self, step: str) -> None:
        """Note that the calling branch begins a step. The event is stored with that step, at the latest."""
        with self._lock:
            after = self._own_place()
            if after is not None:
                self._after = step
            if self._has_emitted:
                self._writer.events.append(Called(step, after))

    def begin_try(self, step: RunningStep) -> None:
        """Note that a step's function begins. What an earlier try has emitted is withdrawn."""
        with self._lock:
            self._functions[step] = threading.get_ident() == self._stepper.environment.body_thread
            must_start = self._is_used and self._queue(Tried(step.name))
        if must_start:
            self._start_writer()

    def end_try(self, step: RunningStep) -> None:
        with self._lock:
            self._functions.pop(step, None)

    @property
    def has_running_function(self) -> bool:
        return bool(self._functions)

    def let_go(self) -> bool:
        """After the pass: stop keeping its `Stepper` alive, unless a writer may need that. True if done."""
        if self._is_used:
            return False
        self._stepper = weakref.proxy(self._stepper)
        return True

    def _step_of_caller(self, *, has_context: bool) -> str:
        """Return the step whose function emits, or the empty text for the body. Raises InvalidRequest."""
        step = running_step.get()
        if step in self._functions:
            return step.name
        if has_context and step is None:
            return ""
        # This is a thread without the job's context, or a task that an earlier step has left behind.
        candidates = [step.name for step, is_in_body_thread in self._functions.items() if is_in_body_thread]
        if len(candidates) > 1:
            raise InvalidRequest(
                reason="several steps are running, and it is not known for which of them this thread emits;"
                " start the thread with `asyncio.to_thread` or `contextvars.copy_context().run`"
            )
        return candidates[0] if candidates else ""

    # --- items ------------------------------------------------------------------------------------------

    def emit(self, value: bytes, *, has_context: bool) -> bool:
        """Queue an item, and return whether the caller should wait for `store`.

        `has_context`: the caller has the job's context variables. Raises InvalidRequest, and Suspended if the
        output cannot be stored.
        """
        stepper = self._stepper
        if self._has_failed:
            stepper.raise_suspended()
        with self._lock:
            step = self._step_of_caller(has_context=has_context)
            if (
                not step and stepper.stop is not None
            ):  # the body is only unwinding, and continues in a later pass
                return False
            if not step and stepper.is_over:
                raise InvalidRequest(reason="emit is only for the task's function, which has ended")
            self._has_emitted = True
            self._emitted_bytes += size_of(value)
            unstored_bytes = self._emitted_bytes - self._stored_bytes
            after = None if step else self._own_place()
            must_start = self._queue(Emitted(value, step, after))
        if unstored_bytes > OUTPUT_BYTES_MAX:  # only a coroutine gets here, since it is never made to wait
            self._fail(output_too_large())
            stepper.raise_suspended()
        if must_start:
            self._start_writer()
        return unstored_bytes >= UNSTORED_BYTES_MAX

    def _queue(self, event: Event) -> bool:
        """Queue an event, under the lock. Returns whether the caller has to start a writer."""
        self._writer.events.append(event)
        must_start = not self._is_writing
        self._is_writing = True
        return must_start

    def take_over(self) -> None:
        """At the body's start: withdraw what earlier passes have left unfinished."""
        self._stepper.rules.has_output = True
        self._is_writing = True
        self._start_writer()

    def end_body(self) -> bool:
        """Note that the body and its steps have ended. Returns whether the caller has to run `store`."""
        stop = self._stepper.stop
        with self._lock:
            if self._has_emitted and stop is not None and stop.pause is not None:
                self._writer.events.append(Called(stop.pause.name, None))
            return self._is_used and not self._has_failed

    def warn_of_missed_items(self, error: BaseException | None) -> None:
        """Say if a body has returned without having emitted the same as in earlier passes."""
        has_returned = error is None and self._stepper.stop is None
        if has_returned and self._writer.has_missed_items:
            template = (
                "job %s has emitted other items outside steps than in an earlier pass; emit them in a step"
            )
            _log.warning(template, self._stepper.call.id)

    # --- writing ----------------------------------------------------------------------------------------

    async def store(self, jobs: Jobs) -> None:
        """The rule that stores all that was emitted so far."""
        emitted_bytes = self._emitted_bytes
        began_ms = jobs.port.now_ms()
        try:
            await self._stepper.rules.flush_output(jobs)
        except MillpondError as error:
            cause = error.__cause__ if isinstance(error.__cause__, StorageFull) else error
            if isinstance(cause, StorageFull):
                self._note_full_disk(cause, began_ms, jobs.port.now_ms())
            raise
        self._stored_bytes = emitted_bytes

    def _note_full_disk(self, error: StorageFull, began_ms: int, now_ms: int) -> None:
        """Say that the pass waits for space, and end it if nothing was stored for too long. Neither counts an
        attempt, so no status will show it.
        """
        job_id = self._stepper.call.id
        if self._refused is None:
            _log.warning("job %s cannot store its output; trying again: %s", job_id, error)
        position, since_ms = self._refused or (None, began_ms)
        if position != self._writer.position:
            since_ms = began_ms
        self._refused = self._writer.position, since_ms
        if now_ms - since_ms >= SPACE_WAIT_MS:
            seconds = random.SystemRandom().uniform(*PUT_BACK_SECONDS)  # a job may seed the shared generator
            _log.warning(
                "job %s is requeued for %.0f s, since there is no disk space for its output", job_id, seconds
            )
            self._stepper.note_full_disk(error, seconds)
            self._has_failed = True

    def _start_writer(self) -> None:
        session = self._stepper.session
        if session.has_real_time:
            session.start(self._write, self._on_writer_gone)
            return
        self._is_writing = False
        self._stepper.ask(self.store)  # in tests, nothing runs in the background

    async def _write(self, jobs: Jobs) -> None:
        """Store the events, again and again, until none has come for a while."""
        import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

        store = self._stepper.with_retries(self.store)
        while True:
            try:
                await store(jobs)
            except (Overtaken, MillpondError) as error:
                self._fail(error)
                return
            await asyncio.sleep((SHARE_MS - jobs.port.now_ms() % SHARE_MS) / 1000)
            with self._lock:
                if not self._writer.events:
                    self._is_writing = False
                    return

    def _on_writer_gone(self) -> None:
        """The session has closed under the writer, as before a fork. The next item starts another."""
        self._is_writing = False

    def _fail(self, error: Exception) -> None:
        self._stepper.note_error(error)
        self._has_failed = True
