"""One pass of a body through its steps: which steps have outcomes, what is stored, and what the job waits
for.

A rule for a wait only says how that wait has ended. The caller stores the outcome when it hands that outcome
to the body, so that the history has the body's order (rule J11). A pass continues only while its delivery has
the job (rule J4).

`tasks._steps` makes one `Pass` for each run of a body, and calls it for each step.

Before each step, a pass asks whether it still has the job, unless it has heard so in the last second. Only
within that second can it repeat another worker's step, and the owner refuses that result.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import Final, NamedTuple

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, Pause, TaskCall, check_name, encode
from millpond._jobs.history import (
    RUN_MARKER,
    STEPS_MAX,
    Entry,
    JobHistory,
    Kind,
    digest_of,
    final_of,
    first_chunk_of,
    history_too_large,
    result_of,
)
from millpond._jobs.owner.commands import Delivery, Done, Emit, Page, Peek, Peeked, Store
from millpond._jobs.status import Status
from millpond.tasks._rules import children, deadlocks
from millpond.tasks._rules.batches import RENEWED_MS
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.output_reading import all_lines
from millpond.tasks._rules.output_writing import OutputWriter
from millpond.tasks._rules.owner_client import ask
from millpond.tasks._unowned_format.histories import import_history
from millpond.wire.clocks import is_ahead, shortest_by_start
from millpond.wire.errors import InvalidArguments, InvalidRequest

FRESH_MS: Final = 1000
"""A pass begins a step only if it has heard from the job's owner within this time (rule J4)."""
SLOW_ANSWERS_PER_DOUBLING: Final = 3
"""After this many answers that each took longer than allowed, `Pass.fence` takes the backend to be that slow,
and doubles the allowed time.
"""
RIDING_BYTES_MAX: Final = 64 << 10
"""Up to this size, the last entries of a pass travel in the command that ends the pass."""
_ID_OF: Final = "millpond: id of "
"""With the name of a renamed step: names the `calls` entry that has its `Pass.noted_name`."""
_JOB_CANCELLED: Final = ("millpond.tasks._raised", "JobCancelled")
"""How a stored error names that class."""


class Overtaken(Exception):
    """Another delivery has the job now, or the job is over."""


class TimedPage(NamedTuple):
    """A page of the history, and the times between which the owner has made it."""

    page: Page
    asked_ms: int
    answered_ms: int


class Admission(NamedTuple):
    """What a worker knows when a body begins. `status` is None if the job is not known to have a record."""

    delivery: Delivery
    status: Status | None = None
    timed_page: TimedPage | None = None
    is_repeat: bool = False
    """Whether a handler may have begun the message before, as far as the worker knew when it took it."""
    notes_renames: bool = False
    """As `Status.notes_renames`, before this pass. A process of the pool gets it without the status."""

    @property
    def has_output(self) -> bool:
        """Whether earlier passes are known to have emitted something."""
        return self.timed_page is not None and self.timed_page.page.has_output


class Pass:
    """The steps of one pass. Its coroutines must not run side by side, and each can be repeated after an
    error. They raise Overtaken, and InvalidRequest when the history reaches a bound.
    """

    def __init__(self, admission: Admission, attempt: int, *, is_redelivery: bool) -> None:
        """`is_redelivery`: an earlier delivery of the same message may have begun."""
        self._is_graceful = admission.delivery.is_graceful
        status = admission.status or Status(admission.delivery.call)
        is_known_as_graceful = status.owned is not None and status.owned.is_graceful
        is_announced = status.notes_renames and status.call.expires_ms is None
        self.must_announce_steps = not is_announced or (self._is_graceful and not is_known_as_graceful)
        """Whether the owner may take the job for a plain one, which expires, or which a cancellation ends."""
        self.notes_renames = admission.notes_renames
        self.may_follow_interruption = is_redelivery or attempt > 1
        self.runs_function = False
        """Whether the body has called a function as a step. The next command then announces the steps."""
        self._delivery = admission.delivery
        call = admission.delivery.call
        self._call = call
        self.history = JobHistory(call)
        self.is_loaded = False
        self.failures: dict[str, Entry] = {}
        """The held failures by their step, also those of earlier passes."""
        self.pending: list[Entry] = []
        """The entries that the next write stores. Any thread may append to the list."""
        self.output = OutputWriter()
        self.has_output = False
        """Whether earlier passes are known to have emitted something."""
        self.waits: dict[str, Pause] = {}
        """The waits that are not over, by their step."""
        self.dates: set[str] = set()
        """The steps whose waits end at a date, and not after a duration."""
        self.skew_ms = 0
        """The least by which the owner's clock is ahead of this one; negative if it is behind. Waits go by
        the owner's clock.
        """
        self._attempt = attempt
        self._is_redelivery = is_redelivery
        self._begun: dict[str, tuple[int, int, tuple[int, ...]]] = {}
        """The steps that the body has called, each with its `Entry.after`, `callee` and `marks`."""
        self._new_steps = 0
        """How many of the called steps the history did not have."""
        self.stored_steps = 0
        """How many steps the history had when it was loaded."""
        self._has_undone_steps = False
        """Whether an earlier pass has continued past a JobCancelled. A retry of such a job only
        undoes steps.
        """
        self._waiting: dict[str, Entry] = {}
        """The entry that counts as the start of each wait of this pass."""
        self._taken_messages: dict[str, int] = {}
        """For each channel, the number of the latest message that this pass has taken."""
        self._unanswered: Sequence[Entry] = ()
        """The entries of a `Store` whose answer has not come. They are sent again as they are."""
        self._stores = 0
        """The `Store.number` of the latest command with new entries."""
        self._unanswered_emit: Emit | None = None
        self._has_emit_counted = False
        """Whether the owner has taken an `Emit` of this pass, and so knows its delivery."""
        self._latest_expiry = 0
        self._page: Page | None = None
        """The owner's latest answer."""
        self._heard_ms = 0
        """When that answer was asked for. The delivery still had the job then."""
        if admission.status is not None:
            self._leave_out_arguments()
        if admission.timed_page is not None:
            self._apply(admission.timed_page)
            if self._has_all_chunks and not self._may_have_legacy_steps:
                self._note_loaded()

    # --- the owner --------------------------------------------------------------------------------------

    def _leave_out_arguments(self) -> None:
        """Stop sending the job's arguments with each command. Call this when the job is known to have a
        record.
        """
        self._delivery = replace(self._delivery, call=replace(self._call, arguments=NULL))

    def _apply(self, timed_page: TimedPage) -> None:
        page, asked_ms, answered_ms = timed_page
        self._page = page
        self._heard_ms = asked_ms
        self.has_output |= page.has_output
        # The owner has read its clock between the two times. Only what lies outside them is certainly skew.
        nearest_own_ms = min(max(page.now_ms, asked_ms), answered_ms)
        self.skew_ms = page.now_ms - nearest_own_ms
        if page.length and not self.history.chunks:
            self._leave_out_arguments()
        self.history.apply_chunks(page.slots)

    @property
    def _has_all_chunks(self) -> bool:
        return self._page is not None and self.history.chunks >= self._page.length

    @property
    def _may_have_legacy_steps(self) -> bool:
        if self._page is not None and self._page.has_legacy_steps:
            return True
        # A legacy caller retries a failed job from a step by a redrive, of which no owner hears.
        # And a legacy worker may have had a plain message before.
        return self._delivery.is_redriven or (self._is_redelivery and not self._call.is_owned)

    @property
    def is_undoing(self) -> bool:
        """Whether the job is known to be cancelled gracefully (rule J13)."""
        if self._has_undone_steps:
            return True
        return self._page is not None and self._page.is_undoing

    @property
    def _latest(self) -> Page:
        assert self._page is not None, "the history is loaded"
        return self._page

    async def _store(
        self, jobs: Jobs, entries: Sequence[Entry] = (), *, takes_over: bool = False, cancels: str = ""
    ) -> None:
        """Store entries, and catch up with the history. Without entries, this only checks that the delivery
        still has the job.
        """
        port = jobs.port
        while True:
            asked_ms = port.now_ms()
            announces_steps = self.must_announce_steps and self.runs_function
            command = Store(
                self._call.id,
                self._delivery,
                self.history.chunks,
                tuple(entries),
                self._attempt,
                takes_over,
                self._stores,
                cancels,
                announces_steps,
            )
            page = await ask(port, command)
            if not isinstance(page, Page):
                raise Overtaken
            self.must_announce_steps &= not announces_steps
            self._apply(TimedPage(page, asked_ms, port.now_ms()))
            if self._has_all_chunks:
                return
            # The further commands only read the remaining chunks.
            entries = ()
            takes_over = False
            cancels = ""

    async def refresh(self, jobs: Jobs) -> None:
        """Store what is pending, and learn of signals, messages and children."""
        if self.unstored:
            await self.flush(jobs)
        else:
            await self._store(jobs)

    async def load(self, jobs: Jobs) -> None:
        """Read the whole history, with what legacy SDKs have stored. Call this before the first step."""
        if self.is_loaded:
            return
        if not self._has_all_chunks:
            await self._store(jobs, takes_over=self._is_redelivery and self._page is None)
        await self._import(jobs)
        self._note_loaded()

    async def _import(self, jobs: Jobs) -> None:
        """Give the owner what legacy SDKs have stored of the job's steps, if they may have."""
        assert self._page is not None, "the owner has answered"
        if self._may_have_legacy_steps:
            is_last = self._page.has_legacy_steps
            if await import_history(jobs.port, self._call, self.history, is_last=is_last):
                await self._store(jobs)

    def _note_loaded(self) -> None:
        steps = self.history.steps
        self.failures = {name: entry for name, entry in steps.items() if entry.state == "held"}
        self.stored_steps = sum(not RUN_MARKER.search(name) for name in steps)
        final_errors = (entry.error for entry in steps.values() if entry.state == "failed")
        self._has_undone_steps = any(
            error is not None and _JOB_CANCELLED in error.classes for error in final_errors
        )
        expiries = self.history.expiries.values()
        self._latest_expiry = max((entry.index for entries in expiries for entry in entries), default=0)
        self.is_loaded = True

    def may_have_concurrent_pass(self, now_ms: int) -> bool:
        """Whether the owner was last heard so long ago that a later delivery may have begun. `fence` then
        asks.
        """
        return now_ms - self._heard_ms > FRESH_MS

    async def fence(self, jobs: Jobs) -> None:
        """Raise Overtaken if a later delivery has taken over the job. Call this before a step's function
        runs, since nobody tells a paused worker that it has a successor (rule J4).
        """
        answers = 0
        allowed_ms = FRESH_MS
        while jobs.port.now_ms() - self._heard_ms > allowed_ms:  # an answer that took long is outdated itself
            await self._store(jobs)
            answers += 1
            if answers % SLOW_ANSWERS_PER_DOUBLING == 0:
                allowed_ms *= 2

    # --- steps ------------------------------------------------------------------------------------------

    @property
    def has_taken_message(self) -> bool:
        """Whether this run has taken a message, in this pass or an earlier one."""
        stored = (entry for entry in self.history.steps.values() if entry.kind == "message")
        return bool(self._taken_messages) or any(entry.state == "done" for entry in stored)

    def begin(
        self, name: str, kind: Kind, after: int = 0, callee: int = 0, marks: tuple[int, ...] = ()
    ) -> Entry | None:
        """Note that the body calls a step. Returns the step's outcome, its held failure or the start of its
        wait, and None if the step has to begin.

        `after` is the latest turn that the body has got. Raises InvalidArguments if the step was stored as
        another kind.
        """
        check_name("a step's name", name)
        if name in self._begun:
            advice = "in a loop, add the item's id to its name"
            if kind == "signal":
                advice = "to wait for the same thing again, use `receive_message` with a channel"
            raise InvalidRequest(reason=f"the step {name!r} comes twice; {advice}")
        self._begun[name] = after, callee, marks

        known = self.history.steps.get(name)
        if known is None and not RUN_MARKER.search(name):
            self._new_steps += 1
        if self.stored_steps + self._new_steps > STEPS_MAX:
            raise InvalidRequest(reason=f"a job has at most {STEPS_MAX} steps; go on with `continue_as`")
        if known is not None and self._runs_again(known):
            self.failures.pop(name, None)
            known = self.history.waits.get(name)
        if known is not None and known.kind != kind:
            reason = f"its step {name!r} was stored as {known.kind!r}, and is now {kind!r}"
            raise InvalidArguments(task=self._call.task, reason=reason)
        return known

    @property
    def called(self) -> Container[str]:
        """The steps that the body has called in this pass."""
        return self._begun

    def _runs_again(self, known: Entry) -> bool:
        """Whether a step's stored failure no longer counts. Children run again after a retry by hand (rule
        J6).
        """
        if known.kind == "jobs" and known.state == "held":
            return known.tries < self._latest.retries
        return known.state == "tried"

    def step_id(self, name: str) -> str:
        """Return an id that is the same in each pass, and differs after a retry from a step and
        in a new run.
        """
        return digest_of(self.history.run, self.history.generation, self.noted_name(name) or name)

    def noted_name(self, name: str) -> str:
        """Return the name from which a renamed step has its id, or "" if none is stored (rule J25)."""
        noted = self.history.calls.get(_ID_OF + name)
        return "" if noted is None else json.decode(noted[0], type=str)

    def note_name(self, name: str, first_name: str) -> None:
        """Let the next write store the `noted_name` of a step."""
        self.pending.append(Entry(_ID_OF + name, "calls", 0, "jobs", value=Raw(encode(first_name))))

    def add(self, entry: Entry) -> None:
        """Let the next write store an outcome, or a failure that is held."""
        if entry.state == "held":
            self.failures[entry.name] = entry
        else:
            self.failures.pop(entry.name, None)
        if entry.kind == "message" and entry.state == "done":
            self._taken_messages[entry.channel] = entry.index
        self.pending.append(entry)

    def add_expiry(self, entry: Entry) -> None:
        """Let the next write store that a timeout of the event loop has expired."""
        self._latest_expiry += 1
        self.pending.append(replace(entry, index=self._latest_expiry))

    def bind(self, names: Iterable[str]) -> None:
        """Make the held failures of these steps final, since the body has continued past them."""
        for name in names:
            held = self.failures.get(name)
            if held is not None:
                self.add(final_of(held))

    def end_failures(self) -> None:
        """Note that the attempt has ended. The steps whose failures are not final run again in the next."""
        for held in list(self.failures.values()):
            if held.has_result:
                self.add(result_of(held))
            else:
                self.add(replace(held, state="tried", turn=0))

    @property
    def unstored(self) -> list[Entry]:
        """The entries that the owner may still lack."""
        return [*self._unanswered, *_without_replaced(self.pending[:])]

    @property
    def has_unstored_choice(self) -> bool:
        """Whether the body has got an outcome that is not stored yet, and that a later pass could not find
        again by itself. It has to be stored before a function runs (rule J11).
        """
        if not (self.pending or self._unanswered):
            return False
        # A later pass finds the end of a lone wait again, unless it raises JobCancelled in its place.
        harmless = ("waiting",) if self._is_graceful else ("waiting", "done")
        for entry in self.unstored:
            if entry.kind == "step" or entry.overlaps:
                return True
            if entry.state not in harmless:
                return True
        return False

    async def flush(self, jobs: Jobs) -> None:
        """Store what is pending. Steps that have ended side by side share a command."""
        while self._unanswered or self.pending:
            if not self._unanswered:
                taken = first_chunk_of(self.pending[:])
                del self.pending[: len(taken)]
                self._unanswered = _without_replaced(taken)
                self._stores += 1
            await self.flush_output(jobs)  # what a step has emitted is durable before its outcome (rule J15)
            await self._store(jobs, self._unanswered)
            self._unanswered = ()

    @property
    def is_rest_large(self) -> bool:
        """Whether the unstored entries are too large to travel in the command that ends the pass."""
        return len(encode(self.unstored)) > RIDING_BYTES_MAX

    @property
    def unused_signals(self) -> tuple[Entry, ...]:
        """The signals that no step has taken."""
        steps = self.history.steps | {entry.name: entry for entry in self.unstored}
        taken = {name for name, entry in steps.items() if entry.state == "done" and entry.kind == "signal"}
        return tuple(entry for name, entry in self.history.signals.items() if name not in taken)

    @property
    def seen_signals(self) -> int:
        """How many signals the job had at the owner's latest answer."""
        return self._latest.signals

    # --- output -----------------------------------------------------------------------------------------

    async def flush_output(self, jobs: Jobs) -> None:
        """Store what the body has emitted so far, after the restart mark for what earlier passes have left
        unfinished (rule J15).
        """
        output = self.output
        if not output.has_begun:
            if not (output.events or self.has_output):
                return
            await self._begin_output(jobs)
        try:
            output.take_events()
        finally:  # the items below the output's bound count
            await self._send_lines(jobs)

    async def _begin_output(self, jobs: Jobs) -> None:
        if self._page is None:
            is_first_pass = not (self._is_redelivery or self._delivery.is_redriven or self._call.token)
        else:
            is_first_pass = not self._page.length
        if self.has_output or not is_first_pass:
            await self.load(jobs)
        lines = await all_lines(jobs.port, self._call.id) if self.has_output else []
        self.output.begin(lines, self.history)

    async def _send_lines(self, jobs: Jobs) -> None:
        output = self.output
        while self._unanswered_emit is not None or output.unsent:
            if self._unanswered_emit is None:
                self._unanswered_emit = Emit(
                    self._call.id,
                    self._delivery.id,
                    output.position,
                    output.next_lines(),
                    tuple(output.unfinished),
                    None if self._has_emit_counted else self._delivery,
                )
            if not isinstance(await ask(jobs.port, self._unanswered_emit), Done):
                raise Overtaken
            output.position += len(self._unanswered_emit.lines)
            self._unanswered_emit = None
            self._has_emit_counted = True

    # --- waits ------------------------------------------------------------------------------------------

    def pause(self, now_ms: int) -> Pause:
        """Return what the job waits for. It names the first of several waits, and a step's retry only if
        there is no other. It has the earliest time of all.
        """
        waits = list(self.waits.values())
        wake_times = [wait.wake_ms for wait in waits if wait.wake_ms]
        if self._call.batch_size:  # each pass keeps the results of its batch from expiring
            wake_times.append(now_ms + RENEWED_MS)
        return replace(
            next((wait for wait in waits if wait.kind != "step"), waits[0]),
            wake_ms=min(wake_times, default=0),
            seen=min(wait.seen for wait in waits),
            channels=tuple(dict.fromkeys(channel for wait in waits for channel in wait.channels)),
            timers=shortest_by_start(timer for wait in waits for timer in wait.timers),
        )

    def waits_for_children(self, name: str) -> bool:
        """Let a step wait if any step still has unfinished children, and return whether it does."""
        open_steps = (entry for entry in list(self.history.steps.values()) if entry.state == "waiting")
        wakes = self._latest.wakes  # another thread may learn of their end meanwhile
        has_children = any(
            entry.kind == "jobs" and children.unfinished(self.history, entry) for entry in open_steps
        )
        if has_children:
            self.waits[name] = Pause("jobs", name, None, 0, wakes, "")
        return has_children

    def has_begun_wait(self, name: str) -> bool:
        return name in self._waiting or name in self.history.waits

    def may_be_over(self, name: str, now_ms: int) -> bool:
        """Whether a wait may have ended: the job has been woken since its rule last ran, or its time has
        come.
        """
        pause = self.waits[name]
        return pause.seen < self._latest.wakes or 0 < pause.wake_ms <= now_ms

    def waited_ms(self, now_ms: int) -> int:
        """Return for how long the youngest wait has lasted."""
        starts = [self._waiting[name].at_ms for name in list(self.waits) if name in self._waiting]
        return max(0, now_ms - max(starts, default=now_ms))

    def _now_ms(self, jobs: Jobs) -> int:
        return jobs.port.now_ms() + self.skew_ms

    def _begin_wait(self, entry: Entry) -> Entry:
        """Note the start of a wait, unless it has begun before. Returns the entry that counts."""
        name = entry.name
        known = self._waiting.get(name) or self.history.waits.get(name)
        if known is None or entry.tries > known.tries:
            after, callee, marks = self._begun[name]
            known = replace(entry, after=after, callee=callee, marks=marks)
            self.pending.append(known)
        elif (corrected := self._by_right_clock(known, entry.at_ms)) is not None:
            known = corrected
            self.pending.append(known)
        self._waiting[name] = known
        return known

    def _by_right_clock(self, wait: Entry, now_ms: int) -> Entry | None:
        """Return a wait that began while the clock was ahead as one that ends now, if the job's message shows
        that the wait has lasted its time (rule S5). Otherwise return None.
        """
        if wait.until_ms is None or wait.name in self.dates:
            return None
        if not is_ahead(wait.at_ms, now_ms):
            return None
        waited_ms = self._call.waited_ms
        has_lasted = waited_ms is not None and waited_ms >= wait.until_ms - wait.at_ms
        if not (has_lasted or self._call.due_ms == wait.until_ms):
            return None
        return replace(wait, at_ms=now_ms, started_ms=now_ms, until_ms=now_ms)

    def _wait(self, entry: Entry) -> None:
        """Note that the wait with this start is not over, so that the job can be suspended in it."""
        until_ms = entry.until_ms
        channels = (entry.channel,) if entry.channel else ()
        pause = Pause(
            entry.kind,
            entry.name,
            until_ms,
            wake_ms=until_ms or 0,
            seen=self._latest.wakes,
            writer="",
            channels=channels,
        )
        if until_ms is not None and entry.name not in self.dates:
            pause = replace(pause, timers=((entry.at_ms, until_ms - entry.at_ms),))
        self.waits[entry.name] = pause

    def _ended(self, entry: Entry, at_ms: int) -> Entry:
        """Return the outcome of a wait for something that happened at this time."""
        return replace(entry, state="done", at_ms=max(entry.started_ms, at_ms), error=None, again=())

    # Each rule returns how its wait has ended, or None if it continues. It can be called again.

    async def sleep(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        now_ms = self._now_ms(jobs)
        return await self.wait_until_due(jobs, Entry(name, "waiting", now_ms, "sleep", now_ms, until_ms))

    async def wait_until_due(self, jobs: Jobs, wanted: Entry) -> Entry | None:
        """The rule of a sleep, and of the wait between two tries of a function."""
        entry = self._begin_wait(wanted)
        if self._now_ms(jobs) < (entry.until_ms or 0):
            self._wait(entry)
            return None
        return self._ended(entry, entry.until_ms or 0)

    async def wait(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        """The rule of a signal. If it returns a timeout, that counts only once `time_out` has stored it, and
        a signal only once `accept` has.
        """
        signals = self.history.signals
        if name not in signals and self.may_have_concurrent_pass(jobs.port.now_ms()):
            await self._store(jobs)  # a signal that came during the pass then needs no further one
        now_ms = self._now_ms(jobs)
        entry = Entry(name, "waiting", now_ms, "signal", now_ms, until_ms)
        if name not in signals or self.has_begun_wait(name):  # a signal that came early needs no wait
            entry = self._begin_wait(entry)
        if name in signals:
            return self._ended(entry, signals[name].at_ms)
        if entry.until_ms is not None and now_ms >= entry.until_ms:
            return replace(self._ended(entry, entry.until_ms), state="timed_out")
        self._wait(entry)
        return None

    async def time_out(self, jobs: Jobs, timeout: Entry) -> Entry:
        """Store a wait's timeout, unless a signal has come first. Returns the wait's outcome. The caller
        still has to store that outcome if it is the signal.
        """
        self.pending.append(timeout)
        await self.flush(jobs)
        if timeout.name in self.history.signals:
            return replace(timeout, state="done")
        return timeout

    async def accept(self, jobs: Jobs, received: Entry) -> None:
        """Store that a wait has its signal, which can then no longer be replaced (rule J12)."""
        self.add(received)
        await self.flush(jobs)

    async def receive(self, jobs: Jobs, name: str, channel: str, until_ms: int | None) -> Entry | None:
        """The rule of a message. The message stays in its channel until the caller adds the outcome, which it
        may do only if `is_unread` is still true (rule J12).
        """
        now_ms = self._now_ms(jobs)
        known = self._waiting.get(name) or self.history.waits.get(name)
        entry = known or Entry(name, "waiting", now_ms, "message", now_ms, until_ms, channel=channel)
        peeked = await ask(jobs.port, Peek(self._call.id, channel, self._taken_messages.get(channel, 0)))
        assert isinstance(peeked, Peeked), "any other answer is a refusal"

        message = peeked.message
        until_ms = entry.until_ms
        if message is not None:
            # Only a wait that began earlier can have a deadline that the message has missed.
            is_late = known is not None and message.at_ms > (until_ms or message.at_ms)
            if not is_late:
                ended = self._ended(entry, message.at_ms)
                return replace(
                    ended, value=message.value, shape=message.shape, index=message.index, channel=channel
                )
        if until_ms is not None and max(now_ms, peeked.now_ms) >= until_ms:
            return replace(self._ended(entry, until_ms), state="timed_out")
        self._wait(replace(self._begin_wait(entry), channel=channel))
        return None

    def is_unread(self, received: Entry) -> bool:
        """Whether no other branch has taken a message since `receive` has found it."""
        return received.index > self._taken_messages.get(received.channel, 0)

    async def call(
        self,
        jobs: Jobs,
        name: str,
        calls: Sequence[TaskCall],
        digests: Sequence[str] = (),
        timeout_ms: int | None = None,
    ) -> Entry | None:
        """The rule of children, which are enqueued once (rule J6). The wait is over when all children have
        ended, and a timeout cancels them. If some have no result, the outcome is a held failure.
        """
        entry = self._waiting.get(name) or self.history.waits.get(name)
        is_new = entry is None
        if entry is None:
            self.pending += children.entries_of_calls(name, digests)
            wanted = Entry(name, "waiting", 0, "jobs", batch=f"step-{self.step_id(name)}", index=len(calls))
            entry = self._begin_round(jobs, wanted, timeout_ms)
        else:
            entry = self._begin_wait(replace(entry, at_ms=self._now_ms(jobs)))  # for rule S5
        self._waiting[name] = entry
        # The owner has to know the step before any child is enqueued, so that a cancellation finds them all.
        if entry.index and self.history.takes(entry):
            await self.flush(jobs)

        is_overdue = entry.until_ms is not None and self._now_ms(jobs) >= entry.until_ms
        if is_overdue and children.unfinished(self.history, entry):
            await self.cancel_children(jobs, name)
        is_retried = entry.tries < self._latest.retries
        unfinished = children.unfinished(self.history, entry)
        if unfinished:  # also after the timeout, so that no fallback runs beside a child
            if self._latest.is_overfull:
                raise history_too_large()
            await children.enqueue(jobs, self._call, entry, calls, unfinished, is_new=is_new)
            may_wait_in_fifo = not is_new or any(call.order for call in calls)
            if self._call.holds_order and may_wait_in_fifo:
                awaited = deadlocks.awaited_children(self.history, entry, self._now_ms(jobs))
                await deadlocks.resolve(jobs.port, self._call.id, awaited)
            if is_overdue:  # only the ends of the cancelled children wake the job now
                entry = replace(entry, until_ms=None)
            self._wait(entry)
            return None

        ended = self.history.children.get(name, {})
        failed = [index for index, child in ended.items() if child.error is not None]
        if is_retried and failed:
            self._begin_round(jobs, replace(entry, again=children.to_run_again(name, failed)), timeout_ms)
            return await self.call(jobs, name, calls, digests, timeout_ms)
        return children.outcome_of(self._ended(entry, 0), ended, is_overdue=is_overdue)

    def _begin_round(self, jobs: Jobs, entry: Entry, timeout_ms: int | None) -> Entry:
        """Begin to wait for children, in the round of the job's latest retry by hand. The timeout counts from
        now.
        """
        now_ms = self._now_ms(jobs)
        until_ms = None if timeout_ms is None else now_ms + timeout_ms
        entry = replace(entry, at_ms=now_ms, started_ms=entry.started_ms or now_ms, until_ms=until_ms)
        return self._begin_wait(replace(entry, tries=self._latest.retries))

    async def cancel_children(self, jobs: Jobs, name: str) -> None:
        """Let the owner cancel the unfinished children of a step."""
        await self._store(jobs, cancels=name)


def _without_replaced(entries: Sequence[Entry]) -> list[Entry]:
    """Leave out each held failure that a later one of these entries turns into `failed` or `tried`."""
    if len(entries) < 2:
        return list(entries)
    settled = {entry.name for entry in entries if entry.state in ("failed", "tried")}
    last = {entry.name: entry for entry in entries if entry.name in settled and entry.state != "expired"}

    def is_replaced(entry: Entry) -> bool:
        return entry.name in settled and last[entry.name] is not entry

    return [entry for entry in entries if entry.state != "held" or not is_replaced(entry)]
