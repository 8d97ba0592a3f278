"""Suspends jobs that wait in a step, and wakes them.

A suspended job has a scheduled message, which is due when its wait ends at the latest. Waking it sends
another one. Both count only if they win their claim on the status, so a job has one message at a time.

No wake-up is lost, whoever dies. The sender of a signal stores it and then changes the status. A worker that
suspends reads the status and then the journal. So it sees the signal, or its claim fails, or the sender finds
the job suspended. Before all that, the sender schedules an errand, with which a worker repeats its steps.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._core.tasks.call import ID_CHARACTERS_MAX, VALUE_BYTES_MAX, Call, Claim, Pause, is_id
from millpond._core.tasks.cancelling import Cancelling, cancelling
from millpond._core.tasks.claims import REMINDER_MS, Known
from millpond._core.tasks.errands import Wake, wake_of
from millpond._core.tasks.journal import (
    JOURNAL_BYTES_MAX,
    STEPS_MAX,
    Entry,
    Journal,
    Overtaken,
    read_slots,
    run_of,
)
from millpond._core.tasks.port import ROUNDS_MAX, Lease, too_many_conflicts
from millpond._core.tasks.status import Status, View, remembered_ms
from millpond.wire.errors import Forbidden, InvalidRequest, RecordTooLarge, UnknownJob

_decode_wake: Final = json.Decoder(Wake).decode


class Waking(Cancelling):
    """Suspends, signals and wakes jobs, and retries them from a step."""

    async def suspend(self, call: Call, lease: Lease, known: Known, pause: Pause) -> None:
        """Replace a job's message by a scheduled one, unless the job can go on. Settles the message."""
        holder = known.status and known.status.holder
        known = await self.read(call.id) if known.version else known
        for _ in range(ROUNDS_MAX):
            status, version = known
            if status is not None and (status.is_final or status.call.token != call.token):
                await self.wake(call)  # the pass that has suspended it may know less than this one
                break
            if status is None or not status.has_steps:  # a claim on no status would hold again one day
                known = await self.write(replace(status or Status(call), has_steps=True), version)
                continue
            if status.phase != "open" or status.cancel_ms is not None or status.holder not in (None, holder):
                break
            slots = await read_slots(self.port, run_of(call), pause.seen)
            if any(slot.writer != pause.writer for slot, _ in slots):
                break
            if await self._start(_resumed(call, pause.wake_ms, pause), Claim(version, is_retry=True)):
                lease.ack()
                return
            known = await self.read(call.id)
        lease.release(0.0)

    async def wake(self, call: Call, slots: float = math.inf, *, timer: str = "") -> None:
        """Make sure that a job, unless it ends, has a pass that knows this many slots, or else begins after
        this moment. `timer`: a scheduled message that somebody else takes back.
        """
        for _ in range(ROUNDS_MAX):
            status, version = await self.read(call.id)
            if status is None or status.is_final or run_of(status.call) != run_of(call):
                return
            if status.is_suspended:
                if status.call.pause is not None and status.call.pause.seen >= slots:
                    return
                if await self._start(
                    _resumed(status.call, self.port.now_ms()), Claim(version, is_retry=True)
                ):
                    if status.call.token != timer:
                        await self._discard(status.call)
                    return
            elif (await self.write(status, version)).status == status:  # it has a new version, at least
                return
        raise too_many_conflicts()

    async def signal(
        self, job: str, lane: str | None = None, *, name: str, value: bytes, sent: Call | None = None
    ) -> bool:
        """Store a signal. Returns False if an earlier one with another value counts. Raises UnknownJob, and
        InvalidRequest if it is too late. `sent`: the job's message, if this process has sent it.
        """
        if not is_id(name):
            reason = f"a signal's name is 1 to {ID_CHARACTERS_MAX} printable characters, not {name!r:.300}"
            raise InvalidRequest(reason=reason)
        if len(value) > VALUE_BYTES_MAX:
            raise RecordTooLarge(size_bytes=len(value), limit_bytes=VALUE_BYTES_MAX)
        status = await self._with_steps(job, lane, sent)
        call, journal = status.call, await Journal(status.call).read(self.port)
        entry = Entry(name, "sent", self.port.now_ms(), "signal", value=Raw(value))
        timer = ""
        # After a retry from a step it needs a new errand: the first one may have been handled already.
        while not status.is_final and journal.takes(entry := replace(entry, index=journal.generation)):
            if len(journal.signals) >= STEPS_MAX or journal.size_bytes + len(value) > JOURNAL_BYTES_MAX:
                raise InvalidRequest(reason=f"job {job} has as many signals, or bytes of steps, as it may")
            timer, due_ms = call.token if status.is_suspended else "", self.port.now_ms() + REMINDER_MS
            await self.send([wake_of(call, self.port.new_id(), due_ms, entry, timer=timer)])
            await journal.append(self.port, [entry])
        if name not in journal.signals:
            why = f"job {job} is {View(status).state}" if status.is_final else "its wait has timed out"
            raise InvalidRequest(reason=f"the signal {name!r} comes too late: {why}")
        if not (status.is_final or (name in journal.steps and journal.steps[name].is_outcome)):
            # As for a worker, a full queue takes the message: the job is no new one.
            await Waking(self.port, is_worker=True).wake(call, len(journal.slots), timer=timer)
        return journal.signals[name].value == entry.value

    async def _with_steps(self, job: str, lane: str | None, sent: Call | None) -> Status:
        """Return a job's status. An unfinished one is marked first, or `debounce` could replace it."""
        for _ in range(ROUNDS_MAX):
            stored = (await self.read(job)).status if is_id(job) else None
            if stored is not None and stored.is_suspended:  # it gets a new message, wherever its last is
                return stored
            try:
                status = (await self.look(job, lane)).status
            except Forbidden:  # a caller that only enqueues may not look into queues
                if stored is None and sent is not None and self.port.now_ms() < remembered_ms(sent):
                    stored = (await self.write(Status(sent, has_steps=True), 0)).status
                if stored is None:
                    raise
                status = stored
            if status.is_final or status.has_steps:
                return status
            await self.change(status.call, await self.read(job), lambda it: replace(it, has_steps=True))
        raise too_many_conflicts()

    async def handle_wake(self, errand: Call) -> bool:
        """Do what an errand of `wake_of` asks for. Returns False if it has to come again."""
        wanted = _decode_wake(errand.arguments)
        status, version = known = await self.read(wanted.job)
        if status is not None and version == wanted.cancels:
            status, _ = known = await self.write(cancelling(status, self.port.now_ms()), version)
        if status is not None and not status.is_final and (wanted.entry is None or status.cancel_ms):
            with suppress(UnknownJob):  # looking ends a job whose canceller has died
                await self.look(wanted.job, wanted.lane)
            status, _ = known = await self.read(wanted.job)
        if wanted.timer and (status is None or status.call.token != wanted.timer):
            with suppress(Forbidden):  # it then comes once, in vain
                await self.port.unschedule(wanted.lane, wanted.timer)
        if status is None or run_of(status.call) != wanted.run:
            return True
        if status.cancel_ms is not None and not status.is_final:  # its message may not be due for days
            await self._withdraw(status.call, known)
        if wanted.entry is not None:
            journal = await Journal(status.call).read(self.port)
            await journal.append(self.port, [wanted.entry])
            await self.wake(status.call, len(journal.slots))
            status = (await self.read(wanted.job)).status or status
        if status.is_final:
            await self.follow_up([status])
        return status.is_final or wanted.entry is not None or status.cancel_ms is None

    async def retry_from(self, job: str, lane: str | None = None, *, step: str | None) -> View:
        """Run a job again, without the outcomes of a step and of all later ones. Raises InvalidRequest."""
        if step is not None:
            journal = await Journal((await self.look(job, lane)).status.call).read(self.port)
            view = await self.look(job, lane)  # after the read, so that a later pass overtakes the drop
            if view.state not in ("failed", "cancelled", "expired"):
                reason = f"job {job} is {view.state}; only a failed, cancelled or expired one can go back"
                raise InvalidRequest(reason=reason)
            if step not in (*journal.steps, *journal.signals, journal.dropped):
                raise InvalidRequest(reason=f"job {job} has no step {step!r}")
            entry = Entry(step, "drop", self.port.now_ms(), index=journal.generation)
            try:
                await journal.append(self.port, [entry], self.port.new_id())
            except Overtaken:
                raise InvalidRequest(reason=f"somebody else has just retried job {job}") from None
            await self.wake(view.status.call)  # another retry may have got to a wait without a write
        return await self.retry(job, lane)


def _resumed(call: Call, due_ms: int, pause: Pause | None = None) -> Call:
    """Return the next message of a job that has begun."""
    return replace(
        call,
        due_ms=due_ms,
        planned_ms=call.first_due_ms,
        expires_ms=None,
        is_fixed=True,
        is_resumed=True,
        is_retried=False,
        pause=pause,
    )
