"""One pass of a body through its steps: which have outcomes, what is stored, and what it waits for."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec import Raw
from msgspec.structs import replace

from millpond._core.tasks.batches import change_record, enqueue_batch, jobs_in, plan, read_record
from millpond._core.tasks.call import ID_CHARACTERS_MAX, Call, Pause, encode, is_id
from millpond._core.tasks.claims import TOGETHER, Known, known_of
from millpond._core.tasks.errands import wake_of
from millpond._core.tasks.ids import id_of_named_batch
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import (
    JOURNAL_BYTES_MAX,
    KEPT_MS,
    STEPS_MAX,
    Entry,
    Journal,
    Kind,
    Overtaken,
    Raised,
    digest_of,
)
from millpond._core.tasks.status import JOB, Status
from millpond.wire.errors import InvalidArguments, InvalidRequest, UnknownJob

LOOK_MS: Final = 10 * 86_400_000
"""The longest pause. Each pass keeps the journal from expiring, and a continuation's results."""
CHILDREN_MS: Final = 3_600_000
"""How often a job looks at its children in any case: somebody may have cancelled what would wake it."""
RETRIED_MS: Final = 10_000
"""How often it looks at children that had all ended, if one was retried before the job saw that."""
FENCES_MAX: Final = 20
FRESH_MS: Final = 1000
"""A pass begins a step only if it has seen the journal's end within this time. Its successor stores nothing
for as long after its fence. So a pass that has lost its lease begins no step that is stored. Since that
wait is part of a pass, a quarter of the time limit counts if it is less.
"""
LOOKS: Final = 3
"""After this many looks that took longer, a pass takes the backend to be that slow."""


class Pass:
    """The steps of one pass. Its coroutines must not run side by side, and can be repeated after an error.
    They raise Overtaken, and InvalidRequest at a bound.
    """

    def __init__(
        self, call: Call, attempt: int, writer: str, *, has_rival: bool, limit_s: float = math.inf
    ) -> None:
        """`has_rival`: an earlier delivery may still be running. `limit_s`: the task's time limit."""
        self.journal = Journal(call)
        self.is_loaded = False
        self.needs_fence = has_rival or call.is_retried
        self.failures: dict[str, Entry] = {}
        """The failures in this pass that no later outcome has followed."""
        self.pending: list[Entry] = []
        """What the next write stores."""
        self.waits: dict[str, Pause] = {}
        self._call = call
        self._attempt = attempt
        self._writer = writer
        self._names: set[str] = set()
        self._latest = ""
        self._new = 0
        self._stored_names = 0
        self._fresh_ms = math.ceil(min(FRESH_MS, 1000 * limit_s / 4))
        self._alone_ms = 0
        """From when no earlier pass begins a step."""

    async def load(self, jobs: Jobs) -> None:
        if not self.is_loaded:
            await self.journal.read(jobs.port)
            if not self.needs_fence and await self._has_successor(jobs):
                raise Overtaken
            await self.journal.keep(jobs.port, KEPT_MS, unless_ms=(KEPT_MS // 2, math.inf))
            self.is_loaded, self._stored_names = True, len(self.journal.steps)

    async def _has_successor(self, jobs: Jobs) -> bool:
        """Whether one of the fences that were there before this pass began was meant for it."""
        fenced = {slot.message for slot, _ in self.journal.slots if not slot.entries}
        if not fenced or self._call.message_key in fenced:
            return bool(fenced)
        status, _ = await jobs.read(self._call.id)
        return status is not None and status.call.token != self._call.token

    def may_have_rival(self, now_ms: int) -> bool:
        """Whether `fence` has anything to do."""
        return self.needs_fence or now_ms - self.journal.seen_ms > self._fresh_ms

    async def fence(self, jobs: Jobs) -> None:
        """Call this before a step's function runs. Nobody tells a paused worker that it has a successor."""
        await self._take_over(jobs)
        looks = 0
        while jobs.port.now_ms() - self.journal.seen_ms > self._fresh_ms << looks // LOOKS:
            await self.journal.read(jobs.port, may_not_lose=self._writer)
            looks += 1

    async def _take_over(self, jobs: Jobs) -> None:
        if self.needs_fence:
            await self.journal.fence(jobs.port, self._writer, self._call.message_key)
            known = await jobs.read(self._call.id)
            await self._mark(jobs, known)  # or an earlier pass could still suspend the job
            last = next((it for it, _ in self.journal.slots[-2::-1] if it.writer), None)
            entries = last.entries if last is not None and last.attempt == self._attempt - 1 else ()
            if not any(it.state == "tried" for it in entries):  # with which that attempt has ended
                self._alone_ms = jobs.port.now_ms() + self._fresh_ms
            self.needs_fence = False

    def begin(self, name: str, kind: Kind) -> Entry | None:
        """Return what is stored about a step. Raises InvalidArguments if that is of another kind."""
        if not is_id(name):
            reason = f"a step's name is 1 to {ID_CHARACTERS_MAX} printable characters, not {name!r:.300}"
            raise InvalidRequest(reason=reason)
        if name in self._names:
            reason = f"the step {name!r} comes twice; in a loop, add the item's id to its name"
            raise InvalidRequest(reason=reason)
        self._names.add(name)
        self._latest = name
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
        """Store what is pending. Steps that ended side by side so share a write."""
        entries = self.pending[:]
        if self.journal.size_bytes + sum(len(it.value) for it in entries) > JOURNAL_BYTES_MAX:
            reason = f"the steps of a job can store {JOURNAL_BYTES_MAX >> 20} MiB in all; store references"
            raise InvalidRequest(reason=reason)
        if entries:
            await self._until_alone(jobs)
        await self.journal.append(jobs.port, entries, self._writer, self._attempt)
        del self.pending[: len(entries)]

    async def _until_alone(self, jobs: Jobs) -> None:
        if (left_ms := min(self._fresh_ms, self._alone_ms - jobs.port.now_ms())) > 0:
            await jobs.port.sleep(left_ms / 1000)
        self._alone_ms = 0

    async def finish(self, jobs: Jobs, *, suspends: bool = False) -> None:
        """Store the rest when the body has ended. Its last failures are only for people to see."""
        while self.failures:
            self.pending.append(replace(self.failures.popitem()[1], state="tried"))
        if suspends:  # the next pass has a new message, and knows of no rival
            await self._take_over(jobs)
            await self._until_alone(jobs)
        await self.flush(jobs)

    def pause(self) -> Pause:
        """Return what the job waits for. Of several waits, it names the first."""
        waits = list(self.waits.values())
        return replace(waits[0], wake_ms=min(it.wake_ms for it in waits), seen=min(it.seen for it in waits))

    def look_again(self, name: str, now_ms: int) -> None:
        """End a wait's pause early: when the wait has lasted twice as long as now."""
        pause, waited_ms = self.waits[name], now_ms - self.journal.steps[name].started_ms
        self.waits[name] = replace(pause, wake_ms=min(pause.wake_ms, now_ms + max(FRESH_MS, waited_ms)))

    def new_message(self, name: str, due_ms: int) -> Pause:
        """Return a pause that no step has stored."""
        return Pause("sleep", name, due_ms, due_ms, len(self.journal.slots), self._writer)

    def snooze(self, now_ms: int, delay_ms: int) -> Pause | None:
        """Return the pause that stands for a snooze, if the job has had many. Its old message would fence."""
        if delay_ms > LOOK_MS or sum(not slot.entries for slot, _ in self.journal.slots) < FENCES_MAX:
            return None
        return self.new_message(self._latest, now_ms + delay_ms)

    # --- waits: each returns its outcome, or None ---------------------------------------------------------

    async def sleep(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        entry = await self._begin_wait(jobs, Entry(name, "waiting", 0, "sleep", until_ms=until_ms))
        if (now_ms := jobs.port.now_ms()) < (entry.until_ms or 0):
            self._wait(entry, now_ms + LOOK_MS)
            return None
        return self._end_wait(entry, now_ms)

    async def wait(self, jobs: Jobs, name: str, until_ms: int | None) -> Entry | None:
        journal, entry = self.journal, Entry(name, "waiting", 0, "signal", until_ms=until_ms)
        if name not in journal.signals:
            await journal.read(jobs.port, may_not_lose=self._writer)
        if name not in journal.signals:
            entry = await self._begin_wait(jobs, entry)
        now_ms = jobs.port.now_ms()
        if name not in journal.signals and entry.until_ms is not None and now_ms >= entry.until_ms:
            self.pending.append(replace(entry, state="timed_out", at_ms=now_ms))
            await self.flush(jobs)
        if name in journal.signals:
            known = journal.steps.get(name)
            return self._end_wait(known if known and known.state == "waiting" else entry, now_ms)
        if journal.steps[name].is_outcome:
            return journal.steps[name]
        self._wait(entry, now_ms + LOOK_MS)
        return None

    async def call(self, jobs: Jobs, name: str, calls: Sequence[Call]) -> Entry | None:
        """Enqueue children once, as a batch whose continuation wakes this job, and store how they end."""
        port, journal = jobs.port, self.journal
        wanted = Entry(name, "waiting", 0, "jobs", batch=f"step-{self.step_id(name)}", index=len(calls))
        entry = await self._begin_wait(jobs, wanted)
        record = await read_record(port, id_of_named_batch(entry.batch)) if entry.index else None
        if entry.index and (record is None or not (record.is_sent or record.is_cancelled)):
            if len(calls) != entry.index:
                raise InvalidRequest(reason=f"the step {name!r} had {entry.index} jobs, and now {len(calls)}")
            now_ms, ended = port.now_ms(), Entry(entry.batch, "ended", entry.at_ms)
            then = wake_of(self._call, entry.batch, now_ms, ended)
            then = replace(then, kind="job", token="", due_ms=None)
            planned = plan(calls, then, name=entry.batch, collects=True, token=port.new_id(), now_ms=now_ms)
            await change_record(port, planned.record, replace)
            await self._announce_children(jobs)
            record, _ = await enqueue_batch(Jobs(port, is_worker=True), planned)
        elif record is not None:
            left = [at for at in range(record.size) if at not in journal.children.get(name, ())]
            self.pending += await _ends_of(
                jobs, name, dict(zip(left, await jobs_in(port, record, left), strict=True))
            )
        has_ended = entry.batch in journal.ended  # before the write, which may learn of that too late
        seen = len(journal.slots)
        await self.flush(jobs)
        children = journal.children.get(name, {})
        if len(children) < entry.index:
            self._wait(entry, port.now_ms() + (RETRIED_MS if has_ended else CHILDREN_MS))
            self.waits[name] = replace(self.waits[name], seen=seen)
            return None
        failed = next((children[at].error for at in range(entry.index) if children[at].error), None)
        return self._end_wait(entry, port.now_ms(), failed)

    async def _announce_children(self, jobs: Jobs) -> None:
        """Call this once their batch has a record. Whoever cancels the job later finds that, and a pass
        that has missed an earlier end starts no child.
        """
        status, _ = known = await jobs.read(self._call.id)
        if status is None or not status.has_steps or status.is_final or status.cancel_ms is not None:
            await self._mark(jobs, known)

    async def _mark(self, jobs: Jobs, known: Known) -> None:
        """Write the status anew. Raises Overtaken unless the job is still to run, and with this message."""
        status, _ = await jobs.change(self._call, known, lambda it: replace(it, has_steps=True))
        assert status is not None, "it was written, or another was found"
        if status.is_final or status.cancel_ms is not None or status.call.token != self._call.token:
            raise Overtaken

    async def _begin_wait(self, jobs: Jobs, entry: Entry) -> Entry:
        """Store the start of a wait, unless an earlier pass has. Returns the one that counts."""
        if self.journal.takes(entry):
            now_ms = jobs.port.now_ms()
            self.pending.append(replace(entry, at_ms=now_ms, started_ms=now_ms))
            await self.flush(jobs)
        return self.journal.steps[entry.name]

    def _end_wait(self, entry: Entry, now_ms: int, error: Raised | None = None) -> Entry:
        """It follows from what is stored, so it can ride with the next write."""
        entry = replace(entry, at_ms=now_ms, started_ms=entry.started_ms or now_ms, error=error)
        self.pending.append(entry := replace(entry, state="done" if error is None else "failed"))
        return entry

    def _wait(self, entry: Entry, latest_ms: int) -> None:
        wake_ms, seen = min(latest_ms, entry.until_ms or latest_ms), len(self.journal.slots)
        self.waits[entry.name] = Pause(entry.kind, entry.name, entry.until_ms, wake_ms, seen, self._writer)


async def _ends_of(jobs: Jobs, name: str, ids: dict[int, str]) -> list[Entry]:
    """Return an entry for each of these children that has ended. Only the queue knows of a purge, and it is
    asked up to the first unfinished one: the batch's guards may be gone too.
    """
    port, found, indexes, asks = jobs.port, list[Entry](), list(ids), True
    for start in range(0, len(indexes), TOGETHER):
        part = indexes[start : start + TOGETHER]
        for index, stored in zip(part, await port.get([JOB + ids[at] for at in part]), strict=True):
            status = known_of(stored).status
            if asks and status is not None and not status.is_final:
                with suppress(UnknownJob):  # it has just ended, and is not kept
                    await jobs.look(ids[index])
                status = (await jobs.read(ids[index])).status
                asks = status is None or status.is_final
            if status is None or status.is_final:
                found.append(_end_of(name, index, ids[index], status, port.now_ms()))
    return found


def _end_of(name: str, index: int, job: str, status: Status | None, now_ms: int) -> Entry:
    """A child without a status was cancelled before it was sent."""
    task, state = ("", "cancelled") if status is None else (status.call.task, status.phase)
    entry = Entry(name, "child", now_ms, "jobs", index=index, task=task)
    if status is not None and state == "done":
        return replace(entry, value=status.result)
    last = status.errors[-1] if status is not None and state == "failed" and status.errors else None
    error = Raised(last.type, last.message, last.traceback) if last else Raised("", "")
    return replace(
        entry, error=replace(error, attributes=Raw(encode({"id": job, "task": task, "state": state})))
    )
