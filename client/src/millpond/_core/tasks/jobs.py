"""What callers do with jobs: enqueue, look, wait, cancel and retry. Workers use the same steps.

Any process may die between two steps, so three rules hold throughout:

- The message comes first. A job with an id or a unique key is claimed after its message was sent, and the
  worker repeats the claim. So no key is held by a job that will never run.
- A status is written only on the condition that it has not changed, so a job gets one final state.
- Whoever sees an unfinished step completes it: a claim, or the end of a job that its queue has lost.
"""

from __future__ import annotations

import dataclasses
import re
import zlib
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import NULL, Call, Claim, decode_call, encode, is_id, queue_of
from millpond._core.tasks.edits import NO_EDIT, Edit, Latest, latest_edit, note_edit
from millpond._core.tasks.errands import errand_of
from millpond._core.tasks.members import add_members, guards_of, is_complete, member_ids
from millpond._core.tasks.port import ROUNDS_MAX, Found, Outgoing, Port, Put, Stored, too_many_conflicts
from millpond._core.tasks.status import (
    DONE_MS_MIN,
    JOB,
    JobInfo,
    Progress,
    Status,
    View,
    cancelled,
    concluded,
    decode_status,
    info_of,
    opened,
    put_of,
    time_of,
)
from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, QueueFull, UnknownJob

REMINDER_MS: Final = 5000
TOGETHER: Final = 1000
"""The most jobs in one step of a call for many."""
_UNIQUE: Final = "unique:"
_GENERATED: Final = re.compile(r"[12][0-9a-f]{31}")
"""The ids that are made for jobs begin with the time in ns, whose first digit is one of these until 2079."""


class Enqueued(NamedTuple):
    """The job that stands for a call. It is not new if `id=`, `unique=` or `debounce=` found another."""

    id: str
    is_new: bool


class Known(NamedTuple):
    """A job's status, if it has one, and the version of that."""

    status: Status | None
    version: int


UNKNOWN: Final = Known(None, 0)


class _Key(Struct, omit_defaults=True):
    """The value of a unique key: the call that has taken it, or when its last job ended."""

    call: Call | None = None
    freed_ms: int = 0


class _Holder(NamedTuple):
    """The unfinished job that has a unique key, if any."""

    job: Known
    key_version: int
    freed_ms: int = 0


_decode_key: Final = json.Decoder(_Key).decode
_decode_progress: Final = json.Decoder(Progress).decode


def progress_key(job: str, attempt: int) -> str:
    """Return the key of what a running attempt has reported."""
    return f"progress:{attempt}:{job}"


def start_key(job: str, attempt: int) -> str:
    """Return the key of when an attempt began. Only attempts that take some time have it."""
    return f"start:{attempt}:{job}"


def found_key(job: str, enqueued_ms: int) -> str:
    """Return the key that says which other job a call has found. The call itself leaves no status."""
    return f"found:{enqueued_ms}:{job}"


def known_of(stored: Stored) -> Known:
    """Decode the value of a job's key."""
    return UNKNOWN if stored.value is None else Known(decode_status(stored.value), stored.version)


class Jobs:
    """The jobs of one app. It has no state of its own."""

    def __init__(self, port: Port, *, is_worker: bool = False) -> None:
        self.port = port
        self._is_worker = is_worker

    # --- statuses ---------------------------------------------------------------------------------------

    async def read(self, job: str) -> Known:
        return known_of((await self.port.get([JOB + job]))[0])

    async def write(self, status: Status, version: int) -> Known:
        """Store a status if the version is still this one. Returns what is stored then."""
        return known_of((await self.port.put([put_of(status, version, self.port.now_ms())]))[0])

    async def change(self, call: Call, known: Known, change: Callable[[Status], Status]) -> Known:
        """Change the status of a message's job, unless that has ended or belongs to another message."""
        for _ in range(ROUNDS_MAX):
            status = known.status or Status(call)
            if status.is_final or status.call.token != call.token:
                return known
            write = put_of(changed := change(status), known.version, self.port.now_ms())
            (stored,) = await self.port.put([write])
            if stored.value == write.value:
                return Known(changed, stored.version)
            known = known_of(stored)
        raise too_many_conflicts()

    # --- enqueueing -------------------------------------------------------------------------------------

    async def send(self, calls: Sequence[Call]) -> None:
        now_ms = self.port.now_ms()
        messages = [
            Outgoing(each.lane, each.message_key, encode(each), each.priority, _delay_ms(each, now_ms))
            for each in calls
        ]
        try:
            await self.port.append(messages)
        except QueueFull:
            if not self._is_worker:
                raise
            # The messages that fill the queue may be waiting for this one. A full queue takes scheduled ones.
            await self.port.append([each._replace(delay_ms=1) for each in messages])

    async def enqueue(
        self, call: Call, *, is_named: bool, is_stored: bool = False, skips_overlap: bool = False
    ) -> Enqueued:
        """Enqueue a job. `is_named`: its id may have been used before. `is_stored`: it may come twice, and
        after later calls. `skips_overlap`: not if another job had its key when it was due.
        """
        if not (is_named or is_stored or call.key):
            await self.send([call])
            return Enqueued(call.id, is_new=True)
        if call.is_debounced:
            return await self._debounce(call, is_named=is_named, is_stored=is_stored)
        for turn in range(ROUNDS_MAX):
            # A claim that seems lost may have won, if the job has got another message since.
            (other, _), claim, freed_ms = await self._rival(
                call, is_named=is_named, is_stored=is_stored or turn > 0
            )
            if other is not None:
                return Enqueued(other.call.id, is_new=False)
            if skips_overlap and freed_ms > (call.due_ms or 0):
                return Enqueued(call.id, is_new=False)
            if await self._start(call, claim):
                return Enqueued(call.id, is_new=True)
        raise too_many_conflicts()

    async def _rival(self, call: Call, *, is_named: bool, is_stored: bool) -> tuple[Known, Claim, int]:
        """Return the job that has a call's id or key, the claim for a new job, and when the key was freed."""
        own = await self._own(call, is_named=is_named) if is_named or is_stored else UNKNOWN
        if (status := own.status) is not None:
            is_over = status.is_final if call.is_debounced else status.is_forgotten(self.port.now_ms())
            is_repeat = not (is_named or call.is_debounced) or _covers(status.call, call)
            if not is_over or (is_stored and is_repeat):
                return own, Claim(own.version), 0
        if not call.key:
            return UNKNOWN, Claim(own.version), 0
        other, key_version, freed_ms = await self._holder(call.key)
        for key in call.former_keys:
            other = (await self._holder(key)).job if other.status is None else other
        return other, Claim(own.version, key_version), freed_ms

    async def _debounce(self, given: Call, *, is_named: bool, is_stored: bool) -> Enqueued:
        for turn in range(ROUNDS_MAX):
            if (
                (turn or is_stored) and not is_named and (await self.read(given.id)).version
            ):  # as in `enqueue`
                return Enqueued(given.id, is_new=not is_stored)
            other, claim, _ = await self._rival(given, is_named=is_named, is_stored=is_stored)
            call, rival, latest = (
                given,
                other.status and other.status.call,
                await latest_edit(self.port, given),
            )
            if not is_stored:  # it is the latest call, whatever the clocks of other callers have said
                after_ms = max(latest.order[0], rival.enqueued_ms if rival else 0)
                call = replace(call, enqueued_ms=max(call.enqueued_ms, after_ms + 1))
            elif latest.errand and latest.order[0] > call.enqueued_ms:
                return Enqueued(latest.after, is_new=False)
            elif other.status and _covers(later := other.status.call, call):
                if _is_replaceable(other.status) or later.enqueued_ms == call.enqueued_ms:
                    return Enqueued(later.id, is_new=False)
                # A later call's job has begun, perhaps before this call's transaction had committed.
                call = replace(call, arguments=later.arguments, enqueued_ms=later.enqueued_ms + 1)
            order = call.enqueued_ms, latest.order[1] + 1
            if rival and _has_to_wait(call, other.status):
                errand = errand_of("edit", self.port.new_id(), call, Edit(call, order[1]))
                await self.send([errand])
                await note_edit(
                    self.port, call, Latest(order, after=rival.id, errand=(errand.lane, errand.token))
                )
                return Enqueued(rival.id, is_new=False)
            if job := await self._replace_or_start(call, other, claim):
                if latest != NO_EDIT:
                    await note_edit(self.port, call, Latest(order, job.id))
                return job
        raise too_many_conflicts()

    async def enqueue_edit(self, edit: Edit) -> bool:
        """Enqueue an edit, or drop it for a later one. Returns False if its job has not ended yet."""
        call, order = edit.call, (edit.call.enqueued_ms, edit.number)
        for _ in range(ROUNDS_MAX):
            other, claim, _ = await self._rival(call, is_named=False, is_stored=True)
            if (await latest_edit(self.port, call)).outdates(order):  # a later job would make the claim fail
                return True
            if other.status is not None and _covers(other.status.call, call):
                job: Enqueued | None = Enqueued(other.status.call.id, is_new=False)
            elif _has_to_wait(call, other.status):
                with suppress(UnknownJob):  # looking ends a job that its queue has lost
                    await self.look(call.id if other.status is None else other.status.call.id)
                return False
            else:
                job = await self._replace_or_start(call, other, claim)
            if job:
                await note_edit(self.port, call, Latest(order, job.id))
                return True
        raise too_many_conflicts()

    async def _replace_or_start(self, call: Call, other: Known, claim: Claim) -> Enqueued | None:
        """Give a debounced call its job. None: somebody else was quicker."""
        if other.status is None or not _is_replaceable(other.status):
            return Enqueued(call.id, is_new=True) if await self._start(call, claim) else None
        old = other.status.call
        return Enqueued(old.id, is_new=False) if await self._replace(old, other.version, call) else None

    async def _own(self, call: Call, *, is_named: bool) -> Known:
        """Return the job that has a call's id. An ordinary job that waits has no status, so if the id may be
        a generated one, look in the queues too.
        """
        own = await self.read(call.id)
        if own.status is None and is_named and _GENERATED.fullmatch(call.id):
            with suppress(UnknownJob, Forbidden):
                view = await self.look(call.id)
                if call.is_debounced and not view.status.call.token and view.state in ("scheduled", "queued"):
                    reason = f"debounce= cannot replace job {call.id}, which was enqueued without id="
                    raise InvalidRequest(reason=reason)
                own = await self.read(call.id)
                return Known(view.status, 0) if own.status is None else own
        return own

    async def enqueue_many(
        self, calls: Sequence[Call], *, is_stored: bool = False, named: Container[str] = (), noted_ms: int = 0
    ) -> list[Enqueued]:
        """Enqueue jobs, in steps that are not atomic. `named` has the ids that callers have chosen.
        `noted_ms`: how long to remember which other job stands for a call.
        """
        found: list[Enqueued] = []
        one = partial(self._enqueue_one, is_stored=is_stored, noted_ms=noted_ms or is_stored * DONE_MS_MIN)
        for start in range(0, len(calls), TOGETHER):
            part = calls[start : start + TOGETHER]
            if is_stored or any(call.key or call.id in named for call in part):
                found += await self.port.together([one(call, is_named=call.id in named) for call in part])
            else:
                await self.send(part)
                found += [Enqueued(call.id, is_new=True) for call in part]
        return found

    async def _enqueue_one(self, call: Call, *, is_named: bool, is_stored: bool, noted_ms: int) -> Enqueued:
        note = found_key(call.id, call.enqueued_ms)
        if is_edit := is_named and call.is_debounced:  # two of them may have the same millisecond
            note += f":{zlib.crc32(call.arguments)}"
        noted = (await self.port.get([note]))[0].value if is_stored and (call.key or is_named) else None
        if noted is not None:
            job = Enqueued(noted.decode(), is_new=False)
        else:
            job = await self.enqueue(call, is_named=is_named, is_stored=is_stored)
            if noted_ms and (is_edit or job.id != call.id or (is_named and not job.is_new)):
                await self.port.put([Put(note, job.id.encode(), None, noted_ms + call.keep_ms)])
        if job.id != call.id and call.member is not None:  # the other job does not know this batch
            await self._remind(replace(call, id=job.id), 0)
            if (known := await self.read(job.id)).status is not None and not known.status.is_adopted:
                await self.change(known.status.call, known, partial(replace, is_adopted=True))
        return job

    async def send_guards(self, then: Call, lane: str) -> None:
        """Send the guards of a continuation, before it is held."""
        with suppress(Forbidden):  # those of another principal are still scheduled
            await self.send(guards_of(then, queue_of(lane), self.port.now_ms()))

    async def hold(self, then: Call) -> None:
        """Store a continuation, unless it is known. That has to happen before any of its members is sent."""
        await self.write(Status(then, "held"), 0)

    async def _start(self, call: Call, claim: Claim) -> bool:
        """Send a message that counts only if it wins its claim. Returns whether it has."""
        call = replace(call, token=self.port.new_id(), claim=claim)
        await self.send([call])
        if await self.claim(call):
            return True
        await self._discard(call)
        return False

    async def _replace(self, old: Call, version: int, new: Call) -> bool:
        """Give a waiting job other arguments and another time."""
        new = replace(new, id=old.id, key=old.key, member=old.member, former_due_ms=old.last_due_ms)
        if not await self._start(new, Claim(version)):
            return False
        await self._discard(old)
        return True

    async def _discard(self, call: Call) -> None:
        """Take back a message that does not count. A worker would drop it, but only while the job's status is
        stored: after a long pause of its queue, its claim could win again.
        """
        lane, key = call.lane, call.message_key
        with suppress(MillpondError):  # the call has succeeded, and its caller may lack the right to this
            if not (_delay_ms(call, self.port.now_ms()) and await self.port.unschedule(lane, key)):
                await self.port.withdraw(lane, key)

    async def claim(self, call: Call) -> bool:
        """Take the unique key and the status for a message, if it can. Returns whether the message counts."""
        assert call.claim is not None, "an ordinary message counts anyway"
        has_key = True
        if call.claim.key_version is not None:
            write = Put(_UNIQUE + call.key, encode(_Key(call)), call.claim.key_version)
            (stored,) = await self.port.put([write])
            taker = None if stored.value is None else _decode_key(stored.value).call
            has_key = taker is not None and (taker.token, taker.claim) == (call.token, call.claim)
        status = (await self._open(call) if has_key else await self.read(call.id)).status
        return status is not None and status.call.token == call.token

    async def _open(self, call: Call) -> Known:
        """The second step of a claim: give the job its status, unless that has changed."""
        assert call.claim is not None, "it is being claimed"
        known = await self.read(call.id) if call.claim.is_retry else Known(None, call.claim.version)
        if known.version != call.claim.version:
            return known
        return await self.write(opened(call, known.status), known.version)

    async def _holder(self, key: str) -> _Holder:
        """Return the unfinished job that has a unique key. A key whose job has ended is free."""
        for _ in range(ROUNDS_MAX):
            (stored,) = await self.port.get([_UNIQUE + key])
            taken = _Key() if stored.value is None else _decode_key(stored.value)
            if (call := taken.call) is None:
                return _Holder(UNKNOWN, stored.version, taken.freed_ms)
            assert call.claim is not None, "only a claim takes a key"
            known = await self.read(call.id)
            if known.version == call.claim.version:
                known = await self._open(call)
            status = known.status
            if status is None or status.is_final or status.call.key != key:
                return _Holder(UNKNOWN, stored.version, 0 if status is None else status.finished_ms or 0)
            view = await self._join(status, known.version)
            if view is not None and not view.status.is_final:
                return _Holder(known, stored.version)
        raise too_many_conflicts()

    # --- after the end ----------------------------------------------------------------------------------

    async def follow_up(self, statuses: Sequence[Status]) -> None:
        """Free the keys of jobs that have ended, and count them for their batches. It can be repeated."""
        members = [
            each.call
            for each in statuses
            if (it := each.call.member) and (each.phase == "done" or it.collects)
        ]
        if members:
            await self.count_members(members)
        if keys := {each.call.key for each in statuses if each.call.key}:
            await self.port.together([self._free(key) for key in sorted(keys)])

    async def count_members(self, calls: Sequence[Call]) -> None:
        """Count jobs as finished, and continue the batches that are then complete."""
        for batch in await add_members(self.port, calls):
            await self._continue(batch)

    async def _free(self, key: str) -> None:
        """Let a unique key expire, if its job has ended."""
        job, version, freed_ms = await self._holder(key)
        if job.status is None and version:
            value = encode(_Key(freed_ms=freed_ms))
            await self.port.put([Put(_UNIQUE + key, value, version, 24 * DONE_MS_MIN)])

    async def continue_if_complete(self, then: Call) -> None:
        if await is_complete(self.port, then.id, then.batch_size or 0):
            await self._continue(then.id)

    async def _continue(self, batch: str) -> None:
        """Send the message of a held continuation. Of several such messages, one wins the claim."""
        for _ in range(ROUNDS_MAX):
            status, version = await self.read(batch)
            if status is None or status.phase != "held":
                return
            call = status.call
            held_ms = self.port.now_ms() - call.enqueued_ms  # its delay and its time to live begin now
            due_ms, expires_ms = (each and each + held_ms for each in (call.due_ms, call.expires_ms))
            if await self._start(replace(call, due_ms=due_ms, expires_ms=expires_ms), Claim(version)):
                return
        raise too_many_conflicts()

    async def secure_count(self, call: Call) -> None:
        """Make sure that a batch learns of a member's end, although the member's message is about to go."""
        if call.member is not None and call.member.collects:
            await self._remind(call, REMINDER_MS)

    async def _remind(self, call: Call, delay_ms: int) -> None:
        now_ms, token = self.port.now_ms(), self.port.new_id()
        reminder = Call(call.id, call.task, call.queue, NULL, now_ms, 0, "reminder", token, now_ms + delay_ms)
        await self.send([replace(reminder, member=call.member)])

    # --- looking ----------------------------------------------------------------------------------------

    async def look(self, job: str, lane: str | None = None) -> View:
        """Return a job as it is now. `lane`: where its message is, if that is known. Raises UnknownJob."""
        if not is_id(job):
            raise UnknownJob(id=job)
        for _ in range(ROUNDS_MAX):
            status, version = await self.read(job)
            if status is None:
                view = await self._look_in_queues(job, lane)
            elif status.is_forgotten(self.port.now_ms()):
                raise UnknownJob(id=job)
            elif status.phase == "failed":
                view = await self._look_at_failed(status, version)
            else:
                view = View(status) if status.is_final else await self._join(status, version)
            if view is not None:
                return view
        raise too_many_conflicts()

    async def info(self, job: str, lane: str | None = None) -> JobInfo:
        view = await self.look(job, lane)
        return (await self.described([view]))[0]

    async def described(self, views: Sequence[View]) -> list[JobInfo]:
        """Describe jobs, with the start and the progress of those that run, and the counts of batches."""
        infos = [info_of(view) for view in views]
        for index, (status, _) in enumerate(views):
            if status.phase == "held" and (size := status.call.batch_size):
                finished = len(await member_ids(self.port, status.call.id, size))
                counts = Progress(finished, size, "jobs of its batch have finished")
                infos[index] = dataclasses.replace(infos[index], progress=counts)
        running = [index for index, info in enumerate(infos) if info.state == "running"]
        keys = [key(infos[at].id, infos[at].attempts) for at in running for key in (progress_key, start_key)]
        found = [stored.value for stored in await self.port.get(keys)] if keys else []
        for index, reported, start in zip(running, found[::2], found[1::2], strict=True):
            progress = None if reported is None else _decode_progress(reported)
            started_at = None if start is None else time_of(int(start))
            infos[index] = dataclasses.replace(infos[index], progress=progress, started_at=started_at)
        return infos

    async def _look_in_queues(self, job: str, lane: str | None) -> View | None:
        """Look for a job without a status. None: it has one now."""
        now_ms = self.port.now_ms()
        lanes = await self.port.lanes() if lane is None else [lane]
        for found in await self.port.together([self.port.find(each, job) for each in lanes]):
            call = None if found is None else call_in(found)
            if found is None or call is None or call.id != job or call.token:
                continue
            # A job that was done before this time has no status either, because that has expired.
            remembered_ms = max(call.enqueued_ms, call.due_ms or 0) + max(call.keep_ms, DONE_MS_MIN)
            if found.place != "settled" or now_ms < remembered_ms:
                return await self._conclude(Status(call), 0, found, now_ms)
        if (await self.read(job)).status is None:
            raise UnknownJob(id=job)
        return None

    async def _join(self, status: Status, version: int) -> View | None:
        """Ask the queue about an unfinished job. None: its status has changed."""
        if status.phase == "held":
            return View(status)
        now_ms = self.port.now_ms()
        found = await self.port.find(status.call.lane, status.call.message_key)
        return await self._conclude(status, version, found, now_ms)

    async def _conclude(self, status: Status, version: int, found: Found | None, now_ms: int) -> View | None:
        final = concluded(status, found, now_ms)
        if final is None:
            return View(status, found)
        try:
            if (await self.write(final, version)).status != final:
                return None
            await self.follow_up([final])
        except Forbidden:  # this caller may only read, and leaves the writing to the next
            if (await self.read(status.call.id)).version != version:
                return None
        return View(final)

    async def _look_at_failed(self, status: Status, version: int) -> View | None:
        """Notice that the dead letter of a failed job was redriven. None: its status has changed."""
        found = await self.port.find(status.call.lane, status.call.message_key)
        if found is not None and found.place not in ("dead", "settled"):
            try:
                if await self.reopen(status.call, version):
                    return None
            except Forbidden:  # as in `_conclude`
                return View(replace(status, phase="open"), found)
        # A redriven job may have run to its end since its status was read.
        return View(status) if (await self.read(status.call.id)).version == version else None

    async def reopen(self, call: Call, version: int) -> bool:
        """Try to open a job again for its redriven message. False: another job has its unique key."""
        claim = await self._claim_for_retry(call, version)
        if claim is not None:
            await self.claim(replace(call, claim=claim, expires_ms=None))
        return claim is not None

    async def _claim_for_retry(self, call: Call, version: int) -> Claim | None:
        if not call.is_unique:
            return Claim(version, is_retry=True)
        (other, _), key_version, _ = await self._holder(call.key)
        if other is not None and other.call.id != call.id:
            return None
        return Claim(version, key_version, is_retry=True)

    # --- cancelling and retrying ------------------------------------------------------------------------

    async def cancel(self, job: str, lane: str | None = None) -> View:
        """Cancel a job. The wish is stored first, so that its message's absence is understood."""
        for _ in range(ROUNDS_MAX):
            view = await self.look(job, lane)
            call, now_ms = view.status.call, self.port.now_ms()
            latest = await latest_edit(self.port, call) if call.token else NO_EDIT
            if latest.errand and latest.after == job:
                await note_edit(self.port, call, Latest(latest.order, job))
            if view.status.is_final:
                return view
            await self.secure_count(call)
            known = await self.change(call, await self.read(job), partial(_cancelling, now_ms=now_ms))
            if known.status is not None and known.status.call.token == call.token:
                if not known.status.is_final:
                    await self._withdraw(call, known)
                return await self.look(job, call.lane)
        raise too_many_conflicts()

    async def cancel_many(
        self, calls: Sequence[Call], withdraw: Callable[[list[str]], Awaitable[Mapping[str, bool]]]
    ) -> set[str]:
        """Take the steps of `cancel` for many jobs at once, whose messages were just seen waiting. Returns
        the ids of those that are cancelled. The others need `cancel`.

        `withdraw` takes back the messages that it can, and returns by key whether each may have run.
        """
        stored, now_ms = await self.port.get([JOB + call.id for call in calls]), self.port.now_ms()
        wishes = []
        for call, (known, version) in zip(calls, map(known_of, stored), strict=True):
            status = known or Status(call)
            if status.phase == "open" and status.call.token == call.token and (known or call.claim is None):
                wishes.append((_cancelling(status, now_ms), version))
        await self.port.together([self.secure_count(it.call) for it, _ in wishes if it.call.member])
        wishes = await self._write_many(wishes)
        withdrawn, now_ms = await withdraw([it.call.message_key for it, _ in wishes]), self.port.now_ms()
        ends = [
            (cancelled(status, now_ms, may_have_run=withdrawn[status.call.message_key]), version)
            for status, version in wishes
            if status.call.message_key in withdrawn
        ]
        ended = [status for status, _ in await self._write_many(ends)]
        await self.follow_up(ended)
        return {status.call.id for status in ended}

    async def _write_many(self, statuses: Sequence[tuple[Status, int]]) -> list[tuple[Status, int]]:
        """Store the statuses whose versions are still these. Returns those, with their new versions."""
        now_ms = self.port.now_ms()
        writes = [put_of(status, version, now_ms) for status, version in statuses]
        answers = zip(statuses, writes, await self.port.put(writes) if writes else (), strict=True)
        return [
            (status, stored.version) for (status, _), write, stored in answers if stored.value == write.value
        ]

    async def unschedule(self, call: Call) -> bool:
        """Whether the message was still scheduled. That of another principal stays, and a worker drops it."""
        try:
            return await self.port.unschedule(call.lane, call.message_key)
        except Forbidden:
            found = await self.port.find(call.lane, call.message_key)
            return found is not None and found.place == "scheduled"

    async def _withdraw(self, call: Call, known: Known) -> None:
        if call.due_ms is not None and await self.unschedule(call):
            may_have_run = False
        else:
            is_cancelled, may_have_run = await self.port.withdraw(call.lane, call.message_key)
            if not is_cancelled:
                found = await self.port.find(call.lane, call.message_key)
                if found is not None and found.place != "settled":
                    return
                may_have_run = True  # an earlier caller has withdrawn it, and its knowledge is gone
        now_ms = self.port.now_ms()
        status, _ = await self.change(
            call, known, lambda it: cancelled(it, now_ms, may_have_run=may_have_run)
        )
        if status is not None and status.is_final:
            await self.follow_up([status])

    async def retry(self, job: str, lane: str | None = None) -> View:
        """Run a failed, cancelled or expired job again. Raises InvalidRequest."""
        view = await self.look(job, lane)
        if view.status.is_final:
            status, version = await self.read(job)
            if status is not None and status.is_final:
                await self._retry(status, version)
            view = await self.look(job, view.status.call.lane)
        return view

    async def _retry(self, status: Status, version: int) -> None:
        call = status.call
        if status.phase == "done":
            raise InvalidRequest(reason=f"job {call.id} is done, and does not run again; enqueue a new one")
        if call.batch_size is not None and not call.token:  # it has ended while it waited for its batch
            await self.send_guards(call, call.lane)
            await self.write(Status(call, "held"), version)
            await self.continue_if_complete(call)
            return
        for _ in range(ROUNDS_MAX):
            claim = await self._claim_for_retry(call, version)
            if claim is None:
                raise InvalidRequest(reason=f"an unfinished job has the unique key of job {call.id}")
            if status.phase == "failed" and await self.port.redrive(call.lane, call.message_key):
                return
            again = replace(call, due_ms=None, expires_ms=None, former_due_ms=call.last_due_ms)
            if await self._start(again, claim):
                return
            if (await self.read(call.id)).version != version:  # somebody else has retried it
                return
        raise too_many_conflicts()


def call_in(found: Found) -> Call | None:
    """Return the job's call in a message, or None if the message is something else."""
    try:
        call = decode_call(found.value)
    except ValueError:
        return None
    return call if call.kind == "job" else None


def _delay_ms(call: Call, now_ms: int) -> int:
    return 0 if call.due_ms is None else max(0, call.due_ms - now_ms)


def _covers(known: Call, call: Call) -> bool:
    """Whether a known call is the same as this one, or a later one."""
    if known.enqueued_ms == call.enqueued_ms:
        return known.arguments == call.arguments
    return known.enqueued_ms > call.enqueued_ms


def _is_replaceable(status: Status) -> bool:
    """Whether a job still waits."""
    is_waiting = status.phase == "open" and not status.has_begun and status.cancel_ms is None
    return is_waiting and status.call.is_replaceable


def _has_to_wait(call: Call, other: Status | None) -> bool:
    """Whether a debounced call can neither replace another job nor run beside it."""
    return (
        other is not None
        and not (other.is_final or _is_replaceable(other))
        and (call.is_unique or other.call.id == call.id)
    )


def _cancelling(status: Status, now_ms: int) -> Status:
    if status.phase == "held":  # it has no message
        return cancelled(status, now_ms, may_have_run=False)
    return replace(status, cancel_ms=now_ms)
