"""Handles the messages with which legacy SDKs see to it that a continuation does not wait for ever.

- A *guard* checks the first members of its batch that are not counted. It counts those that have ended
  without a worker's help, and lets the continuation expire if one can never be done.
- A *reminder* does the same for a single job.
- A *watch* has a list of members, and counts them as they end.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, Member, TaskCall, encode
from millpond._jobs.owner.batches import SILENT_MS, UNSENT
from millpond._jobs.owner.commands import Hold, Wake
from millpond._jobs.status import BATCH_INCOMPLETE, FAILED_MS, JOB, Failure, Status, put_of, status_in
from millpond.tasks._rules.batches import Record, change_record, jobs_in, read_record
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.owner_client import ask
from millpond.tasks._unowned_format.members import count_members, first_uncounted
from millpond.wire.errors import Forbidden, UnknownJob

GUARD_MS: Final = (5000, 600_000)
"""The least and the most time between two checks of a guard."""
SPARE_GUARD_MS: Final = 3_600_000
"""How often a batch's second guard checks. It is there because a purge takes the first guard if that waits in
the queue just then.
"""
MEMBER_SECONDS: Final = 1.0
"""How often a reminder checks whether its member has ended."""
FAILED_MEMBER_SECONDS: Final = 60.0
"""How often a reminder checks whether a member that has failed was retried."""

_decode_watched: Final = json.Decoder(list[tuple[str, Member]]).decode


async def enqueue_members(jobs: Jobs, calls: list[TaskCall], then: TaskCall) -> list[Enqueued]:
    """Enqueue members that an SDK of feature level 10 has stored. Its batches have no record."""
    port = jobs.port
    await port.put([put_of(Status(then, "held"), 0, port.now_ms())])
    enqueued = await jobs.enqueue_many(calls, is_stored=True)
    for call, job in zip(calls, enqueued, strict=True):
        if job.id != call.id and call.member is not None:  # that unique job does not know this batch
            reminder = TaskCall(
                job.id,
                call.task,
                call.queue,
                NULL,
                enqueued_ms=port.now_ms(),
                keep_ms=0,
                kind="reminder",
                token=port.new_id(),
                member=call.member,
            )
            await jobs.send([reminder])
    return enqueued


class Guards:
    """Handles guards, reminders and watches in one worker. `tell` gets each continuation that has expired."""

    def __init__(self, jobs: Jobs, tell: Callable[[Status], None]) -> None:
        self._jobs = jobs
        self._port = jobs.port
        self._on_expired = tell

    async def handle(self, call: TaskCall) -> float | None:
        """Handle one message. Returns the seconds after which it is to come again, or None if it is done."""
        if call.kind == "watch":
            await self._watch(call)
        elif call.batch_size is not None:
            return await self._guard(call)
        elif call.member is not None:
            return await self._remind(call, call.member)
        return None

    async def _guard(self, guard: TaskCall) -> float | None:
        # Read the continuation before the batch's record, which a new caller changes first.
        then, version = await self._read(guard.id)
        if then is None:  # its caller is slow, or dead
            if self._port.now_ms() - guard.enqueued_ms < SILENT_MS:
                await self._send_again(guard)
            return None
        if _waits_for_caller(then):
            await self._tell_owner(then.call)
            return None
        if not _is_guarded(then):
            if then.call.token:
                with suppress(Forbidden):  # the spare guard then comes once, in vain
                    await self._port.unschedule(guard.lane, f"spare-{guard.id}")
            return None

        record = await read_record(self._port, guard.id)
        if record is None:
            return None
        if await self._check(record, then, version):
            return 0.0
        await self._send_again(guard)
        return None

    async def _tell_owner(self, then: TaskCall) -> None:
        """Tell a continuation's owner if a legacy caller has sent the rest of its batch."""
        record = await read_record(self._port, then.id)
        if record is None or record.is_cancelled or not record.is_sent:
            return
        request = self._jobs.request()
        await ask(
            self._port,
            Hold(then.id, then, request, record.enqueued_ms, record.collects, record.sent, is_first=True),
        )

    async def _check(self, record: Record, then: Status, version: int) -> bool:
        """Check the uncounted members of one chunk. Returns whether all have ended, so that the next chunk is
        due at once.
        """
        if self._port.now_ms() - max(record.sent_ms, record.guarded_ms) > FAILED_MS:
            record = await change_record(
                self._port, record, lambda latest: replace(latest, guarded_ms=self._port.now_ms())
            )
        indexes = await first_uncounted(self._port, record.id, record.size)
        if not indexes:
            await ask(self._port, Wake(record.id, ends_batch=True))
            return False
        ended: list[TaskCall] = []
        for index, job in zip(indexes, await jobs_in(self._port, record, indexes), strict=True):
            status = await self._status_of(job, record.lane)
            if status is None and index >= record.sent:
                if await self._give_up(record):
                    await self._expire(then, version, UNSENT)
                break
            if not _counts(status, collects=record.collects):
                if status is None or status.is_forgotten(self._port.now_ms()):
                    await self._expire(then, version, _forgotten(job))
                break
            ended.append(replace(then.call, id=job, member=Member(record.id, index, record.size)))
        await count_members(self._port, ended)
        return len(ended) == len(indexes)

    async def _give_up(self, record: Record) -> bool:
        """Stop a caller that has been silent for too long. Returns whether the batch has no caller now."""
        silent_ms_max = FAILED_MS if record.is_relayed else SILENT_MS
        if self._port.now_ms() - record.sent_ms < silent_ms_max:
            return False
        given_up = replace(record, given_up=record.given_up + 1)

        def unless_changed(latest: Record) -> Record:
            return given_up if latest == record else latest

        return await change_record(self._port, record, unless_changed) == given_up

    async def _remind(self, call: TaskCall, member: Member) -> float | None:
        status = await self._status_of(call.id, None)
        # The status of a done job may go within an hour, and that of any other only after FAILED_MS.
        was_done = status is None and self._port.now_ms() - call.enqueued_ms < FAILED_MS - SILENT_MS
        if was_done or _counts(status, collects=member.collects):
            await count_members(self._port, [call])
        elif status is not None and not status.is_forgotten(self._port.now_ms()):
            return FAILED_MEMBER_SECONDS if status.is_final else MEMBER_SECONDS
        else:
            then, version = await self._read(member.batch)
            if then is not None and _is_guarded(then):
                await self._expire(then, version, _forgotten(call.id))
        return None

    async def _watch(self, watch: TaskCall) -> None:
        """Count the members that have ended. Callers of feature level 10 send a list, and no guard."""
        members = _decode_watched(watch.arguments)
        ended = list[TaskCall]()
        for job, member in members:
            if not _counts(await self._status_of(job, None), collects=True):
                break
            ended.append(replace(watch, id=job, member=member))
        await count_members(self._port, ended)
        if left := members[len(ended) :]:
            await self._send_again(replace(watch, arguments=Raw(encode(left))))

    async def _read(self, job: str) -> tuple[Status | None, int]:
        (stored,) = await self._port.get([JOB + job])
        return status_in(stored), stored.version

    async def _status_of(self, job: str, lane: str | None) -> Status | None:
        try:
            return (await self._jobs.inspect(job, lane)).status
        except UnknownJob:  # a status is stored for longer than its `keep`
            return await self._jobs.read(job)

    async def _send_again(self, guard: TaskCall) -> None:
        """Schedule a guard's next check. Unlike a message that waits in its queue, a scheduled one survives a
        purge.
        """
        now_ms = self._port.now_ms()
        if guard.notes:  # only the spare guard has any
            wait_ms = SPARE_GUARD_MS
        else:
            least_ms, most_ms = GUARD_MS
            wait_ms = min(most_ms, max(least_ms, now_ms - guard.enqueued_ms))
        await self._jobs.send([replace(guard, token=self._port.new_id(), due_ms=now_ms + wait_ms)])

    async def _expire(self, then: Status, version: int, reason: str) -> None:
        now_ms = self._port.now_ms()
        expired = then.with_error(Failure(0, BATCH_INCOMPLETE, reason, "", now_ms)).ended("expired", now_ms)
        if then.owned is not None:  # its owner then finds that out by itself
            await ask(self._port, Wake(then.call.id, ends_batch=True, checks=True))
            return
        (stored,) = await self._port.put([put_of(expired, version, now_ms)])
        if status_in(stored) == expired:
            self._on_expired(expired)


def _waits_for_caller(then: Status) -> bool:
    """Whether an owner counts a continuation's members, or has given it up because its caller was silent."""
    if then.owned is None or not then.owned.awaits_batch:
        return False
    if not then.has_groups:
        return False
    if then.phase == "expired":
        return then.last_error is not None and then.last_error.message == UNSENT
    return then.phase == "held"


def _is_guarded(then: Status) -> bool:
    """Whether a continuation waits for its batch, and its owner does not count the members."""
    return then.awaits_batch and not then.has_groups


def _counts(status: Status | None, *, collects: bool) -> bool:
    """Whether a member has ended in a way that its batch counts. One without a status is long
    over, or lost.
    """
    if status is None:
        return collects
    if collects:
        return status.is_final
    return status.phase == "done"


def _forgotten(job: str) -> str:
    return f"job {job} of its batch has ended without a result, and can no longer be retried"
