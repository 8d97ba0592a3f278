"""One pass of a body through its steps: which have outcomes, what is stored, and what it waits for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from millpond._core.tasks.asking import TOGETHER, ask
from millpond._core.tasks.batches import RENEWED_MS, members_of
from millpond._core.tasks.call import ID_CHARACTERS_MAX, NULL, Call, Member, Pause, encode, is_id
from millpond._core.tasks.ids import id_of_member, id_of_named_batch
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import (
    STEPS_MAX,
    Entry,
    Journal,
    Kind,
    Raised,
    digest_of,
    first_slot_of,
    journal_too_large,
)
from millpond._core.tasks.owner.commands import Delivery, Enqueue, Page, Store
from millpond._core.tasks.ownership import Watcher
from millpond._core.tasks.released.journals import close_signal, fence_released_pass, import_journal
from millpond._core.tasks.status import JOB, Status, status_in
from millpond.wire.errors import InvalidArguments, InvalidRequest

FRESH_MS: Final = 1000
"""A pass begins a step only if it has heard from the job's owner within this time (rule J4)."""
LOOKS: Final = 3
"""After this many questions that took longer, a pass takes the backend to be that slow."""
RIDING_BYTES_MAX: Final = 64 << 10
"""Up to this size, the last entries of a pass travel with its end, and need no command of their own."""


class Overtaken(Exception):
    """Another delivery has the job now, or the job is over."""


class Heard(NamedTuple):
    """A page of the journal, and the times between which the owner has made it."""

    page: Page
    asked_ms: int
    answered_ms: int


class Admission(NamedTuple):
    """What a worker knows when a body begins."""

    delivery: Delivery
    status: Status | None = None
    heard: Heard | None = None


class Pass:
    """The steps of one pass. Its coroutines must not run side by side, and can be repeated after an error.
    They raise Overtaken, and InvalidRequest at a bound.
    """

    def __init__(self, admission: Admission, attempt: int, *, has_rival: bool) -> None:
        """`has_rival`: an earlier delivery of the same message may have begun."""
        self._delivery = admission.delivery
        self._call = call = admission.delivery.call
        self.journal = Journal(call)
        self.is_loaded = False
        self.failures: dict[str, Entry] = {}
        """The failures in this pass that no later outcome has followed."""
        self.pending: list[Entry] = []
        """What the next write stores."""
        self.waits: dict[str, Pause] = {}
        self.skew_ms = 0
        """How far the owner's clock is ahead of this one at least, or behind it. Waits go by the owner's."""
        self._attempt = attempt
        self._has_rival = has_rival
        ended_attempts = 0 if admission.status is None else admission.status.attempts
        # The last worker has lost its lease without a word. If that was a released one, no owner stops it.
        self._may_have_released_rival = has_rival and not call.is_owned and attempt - 1 > ended_attempts
        self._names: set[str] = set()
        self._new = 0
        self._stored_names = 0
        self._wait_starts: dict[str, int] = {}
        self._page: Page | None = None
        self._heard_ms = 0
        if admission.status is not None:
            self._leave_out_arguments()
        if admission.heard is not None:
            self._apply(admission.heard)
            if self._has_all_slots and not self._may_have_released_steps:
                self._note_loaded()

    # --- the owner --------------------------------------------------------------------------------------

    def _leave_out_arguments(self) -> None:
        """Call this when the job is known to have a record."""
        self._delivery = replace(self._delivery, call=replace(self._call, arguments=NULL))

    def _apply(self, heard: Heard) -> None:
        page, self._heard_ms, answered_ms = heard
        self._page = page
        self.skew_ms = page.now_ms - min(max(page.now_ms, self._heard_ms), answered_ms)
        if page.length and not self.journal.slots:
            self._leave_out_arguments()
        self.journal.apply_slots(page.slots)

    @property
    def _has_all_slots(self) -> bool:
        return self._page is not None and self.journal.slots >= self._page.length

    @property
    def _may_have_released_steps(self) -> bool:
        is_flagged = self._page is not None and self._page.has_released_steps
        # A released caller retries a failed job from a step by a redrive, of which no owner hears.
        return is_flagged or self._delivery.is_redriven or (self._has_rival and not self._call.is_owned)

    async def _store(self, jobs: Jobs, entries: Sequence[Entry] = (), *, takes_over: bool = False) -> None:
        """Store entries, and catch up with the journal."""
        port = jobs.port
        while True:
            asked_ms = port.now_ms()
            command = Store(
                self._call.id, self._delivery, self.journal.slots, tuple(entries), self._attempt, takes_over
            )
            if not isinstance(page := await ask(port, command), Page):
                raise Overtaken
            self._apply(Heard(page, asked_ms, port.now_ms()))
            if self._has_all_slots:
                return
            entries, takes_over = (), False

    async def load(self, jobs: Jobs) -> None:
        if self.is_loaded:
            return
        if not self._has_all_slots:
            await self._store(jobs, takes_over=self._has_rival and self._page is None)
        if self._may_have_released_rival:
            await fence_released_pass(jobs.port, self._call)
        await self._import(jobs)
        self._note_loaded()

    async def _import(self, jobs: Jobs) -> None:
        """Give the owner what released SDKs have stored of the job's steps, if they may have."""
        assert self._page is not None, "the owner has answered"
        if self._may_have_released_steps:
            # A released worker can store further steps until the job has an owned message.
            is_last = self._page.has_released_steps and self._call.is_owned
            wakes = self._page.wakes
            if await import_journal(jobs.port, self._call, self.journal, is_last=is_last, wakes=wakes):
                await self._store(jobs)

    def _note_loaded(self) -> None:
        self.is_loaded, self._stored_names = True, len(self.journal.steps)

    def may_have_rival(self, now_ms: int) -> bool:
        """Whether `fence` has anything to do."""
        return now_ms - self._heard_ms > FRESH_MS

    async def fence(self, jobs: Jobs) -> None:
        """Call this before a step's function runs. Nobody tells a paused worker that it has a successor."""
        looks = 0
        while jobs.port.now_ms() - self._heard_ms > FRESH_MS << looks // LOOKS:
            await self._store(jobs)
            looks += 1

    # --- steps ------------------------------------------------------------------------------------------

    def begin(self, name: str, kind: Kind) -> Entry | None:
        """Return what is stored about a step. Raises InvalidArguments if that is of another kind."""
        if not is_id(name):
            reason = f"a step's name is 1 to {ID_CHARACTERS_MAX} printable characters, not {name!r:.300}"
            raise InvalidRequest(reason=reason)
        if name in self._names:
            reason = f"the step {name!r} comes twice; in a loop, add the item's id to its name"
            raise InvalidRequest(reason=reason)
        self._names.add(name)
        known = self.journal.steps.get(name)
        self._new += known is None
        if self._stored_names + self._new > STEPS_MAX:
            raise InvalidRequest(reason=f"a job has at most {STEPS_MAX} steps; go on in a new job")
        if known is None or known.state == "tried":
            return None
        if known.kind != kind:
            reason = f"its step {name!r} was stored as {known.kind!r}, and is now {kind!r}"
            raise InvalidArguments(task=self._call.task, reason=reason)
        return known

    def step_id(self, name: str) -> str:
        return digest_of(self.journal.run, self.journal.generation, name)

    def bind(self, names: Sequence[str]) -> None:
        """Store these failures with the next outcome: the body has gone on from them."""
        self.pending += [it for name in names if (it := self.failures.pop(name, None)) is not None]

    async def flush(self, jobs: Jobs) -> None:
        """Store what is pending. Steps that ended side by side so share a command."""
        entries = self.pending[:]
        while left := [entry for entry in entries if self.journal.takes(entry)]:
            await self._store(jobs, first_slot_of(left))
        del self.pending[: len(entries)]

    def end_failures(self) -> None:
        """Note that the body has ended. Its last failures are only for people to see."""
        while self.failures:
            self.pending.append(replace(self.failures.popitem()[1], state="tried"))

    @property
    def is_rest_large(self) -> bool:
        """Whether what is pending is too much to travel with the end of the pass."""
        return bool(self.pending) and len(encode(self.pending)) > RIDING_BYTES_MAX

    # --- waits: each returns its outcome, or None ---------------------------------------------------------

    def pause(self, now_ms: int) -> Pause:
        """Return what the job waits for. Of several waits, it names the first."""
        waits = list(self.waits.values())
        wakes = [it.wake_ms for it in waits if it.wake_ms]
        if self._call.batch_size:  # each pass keeps the results of its batch from expiring
            wakes.append(now_ms + RENEWED_MS)
        return replace(waits[0], wake_ms=min(wakes, default=0), seen=min(it.seen for it in waits))

    def look_again(self, name: str, now_ms: int) -> None:
        """End a wait's pause early: when the wait has lasted twice as long as now."""
        pause, wake_ms = self.waits[name], now_ms + max(FRESH_MS, now_ms - self._wait_starts[name])
        self.waits[name] = replace(pause, wake_ms=min(pause.wake_ms or wake_ms, wake_ms))

    def new_message(self, name: str, due_ms: int) -> Pause:
        """Return a pause that no step has stored."""
        return Pause("sleep", name, due_ms, due_ms, 0, "")

    async def sleep(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        now_ms = jobs.port.now_ms() + self.skew_ms
        entry = self._begin_wait(Entry(name, "waiting", now_ms, "sleep", now_ms, until_ms))
        if now_ms < (entry.until_ms or 0):
            self._wait(entry)
            return None
        return self._end_wait(entry, now_ms)

    async def wait(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        journal = self.journal
        if name not in journal.signals and self.may_have_rival(jobs.port.now_ms()):
            await self._store(jobs)  # a signal that came during the pass then needs no further one
        now_ms = jobs.port.now_ms() + self.skew_ms
        entry = Entry(name, "waiting", now_ms, "signal", now_ms, until_ms)
        if name not in journal.signals or name in journal.steps:
            entry = self._begin_wait(entry)
        is_overdue = entry.until_ms is not None and now_ms >= entry.until_ms
        if is_overdue and name not in journal.signals:
            await self._time_out(jobs, replace(entry, state="timed_out", at_ms=now_ms))
        if name in journal.signals:
            return self._end_wait(entry, now_ms)
        if name in journal.steps and journal.steps[name].is_outcome:
            return journal.steps[name]
        self._wait(entry)
        return None

    async def _time_out(self, jobs: Jobs, timeout: Entry) -> None:
        """Store a timeout, or the signal that a released caller has stored before it (rule J9)."""
        earlier = await close_signal(jobs.port, self._call, timeout.name)
        if earlier is not None and earlier.at_ms >= self.journal.dropped_ms:
            self.pending.append(earlier)
        self.pending.append(timeout)
        await self.flush(jobs)

    async def call(self, jobs: Jobs, name: str, calls: Sequence[Call]) -> Entry | None:
        """Enqueue children once. Their owners tell this job's owner of their ends (rule J6)."""
        journal, now_ms = self.journal, jobs.port.now_ms() + self.skew_ms
        wanted = Entry(
            name, "waiting", now_ms, "jobs", now_ms, batch=f"step-{self.step_id(name)}", index=len(calls)
        )
        is_new = journal.takes(wanted)
        entry = self._begin_wait(wanted)
        if is_new and entry.index:  # before any child, so that a cancellation finds them all
            await self.flush(jobs)
        children = journal.children.get(name, {})
        if left := [at for at in range(entry.index) if at not in children]:
            if self._page is not None and self._page.is_overfull:
                raise journal_too_large()
            for start in range(0, len(left), TOGETHER):
                await self._enqueue_children(
                    jobs, entry, calls, left[start : start + TOGETHER], is_new=is_new
                )
            self._wait(entry)
            return None
        failed = next((children[at].error for at in range(entry.index) if children[at].error), None)
        return self._end_wait(entry, now_ms, failed)

    async def _enqueue_children(
        self, jobs: Jobs, entry: Entry, calls: Sequence[Call], indexes: list[int], *, is_new: bool
    ) -> None:
        """Enqueue those of these children that do not exist, and watch those that do."""
        batch, as_worker = id_of_named_batch(entry.batch), Jobs(jobs.port, is_worker=True)
        keys = [] if is_new else [JOB + id_of_member(batch, at) for at in indexes]
        statuses = dict(zip(indexes, map(status_in, await jobs.port.get(keys)), strict=True)) if keys else {}
        commands = []
        for at in indexes:
            watcher = Watcher(
                self._call.id, Member(batch, at, entry.index, True, is_watched=True), entry.name
            )
            if (status := statuses.get(at)) is not None:
                if status.owned is not None and watcher in status.owned.watchers:
                    continue
                call = status.call
            elif len(calls) == entry.index:
                call = members_of([calls[at]], watcher.member, entry.started_ms, is_named=True)[0]
            else:
                reason = f"the step {entry.name!r} had {entry.index} jobs, and now {len(calls)}"
                raise InvalidRequest(reason=reason)
            commands.append(Enqueue(call.id, call, as_worker.request(is_stored=True, watcher=watcher)))
        await as_worker.enqueue_owned(commands)

    def _begin_wait(self, entry: Entry) -> Entry:
        """Note the start of a wait, unless an earlier pass has stored it. Returns the one that counts."""
        if not self.journal.takes(entry):
            entry = self.journal.steps[entry.name]
        elif earlier := [it for it in self.pending if it.name == entry.name and it.state == "waiting"]:
            entry = earlier[0]  # this call is repeated after an error
        else:
            self.pending.append(entry)
        self._wait_starts[entry.name] = entry.started_ms
        return entry

    def _end_wait(self, entry: Entry, now_ms: int, error: Raised | None = None) -> Entry:
        """It follows from what is stored, so it can ride with the next write."""
        entry = replace(entry, at_ms=now_ms, error=error, state="done" if error is None else "failed")
        self.pending.append(entry)
        return entry

    def _wait(self, entry: Entry) -> None:
        wakes = 0 if self._page is None else self._page.wakes
        self.waits[entry.name] = Pause(entry.kind, entry.name, entry.until_ms, entry.until_ms or 0, wakes, "")
