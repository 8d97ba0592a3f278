"""The messages that see to it that a batch's continuation does not wait for ever.

A guard looks at the first members that are not counted. It counts those that have ended without a worker's
help, and lets the continuation expire if one can never be done. A reminder does so for a single job.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._core.tasks.batches import SILENT_MS, Record, change_record, jobs_in, read_record
from millpond._core.tasks.call import Call, Member, encode
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.members import GUARD_MS, SPARE_GUARD_MS, first_uncounted, spare_key
from millpond._core.tasks.status import FAILED_MS, Failure, Status
from millpond.wire.errors import Forbidden, UnknownJob

MEMBER_SECONDS: Final = 1.0
"""How often a reminder looks whether its member has ended."""
FAILED_MEMBER_SECONDS: Final = 60.0
"""How often a reminder looks whether a member that has failed was retried."""

_decode_watched: Final = json.Decoder(list[tuple[str, Member]]).decode


class Guards:
    """Handles those messages in one worker. `tell` gets each continuation that has expired."""

    def __init__(self, jobs: Jobs, tell: Callable[[Status], None]) -> None:
        self._jobs = jobs
        self._port = jobs.port
        self._tell = tell

    async def handle(self, call: Call) -> float | None:
        """Returns the seconds after which the same message is to come again, if it is."""
        if call.kind == "watch":
            await self._watch(call)
        elif call.batch_size is not None:
            return await self._guard(call)
        elif call.member is not None:
            return await self._remind(call, call.member)
        return None

    async def _guard(self, guard: Call) -> float | None:
        then, version = await self._jobs.read(guard.id)  # before the record, which a new caller changes first
        if then is not None and then.phase != "held":
            if then.call.token:
                with suppress(Forbidden):  # the spare then comes once, in vain
                    await self._port.unschedule(guard.lane, spare_key(guard.id))
        elif then is None:  # its caller is slow, or dead
            if self._port.now_ms() - guard.enqueued_ms < SILENT_MS:
                await self._send_again(guard)
        elif (record := await read_record(self._port, guard.id)) is not None:
            if await self._check(record, then, version):
                return 0.0
            await self._send_again(guard)
        return None

    async def _check(self, record: Record, then: Status, version: int) -> bool:
        """Look at one chunk of members. Returns whether to go on at once."""
        if self._port.now_ms() - max(record.sent_ms, record.guarded_ms) > FAILED_MS:
            record = await change_record(
                self._port, record, lambda it: replace(it, guarded_ms=self._port.now_ms())
            )
        if not (indexes := await first_uncounted(self._port, record.id, record.size)):
            await self._jobs.continue_if_complete(then.call)
            return False
        ended: list[Call] = []
        for index, job in zip(indexes, await jobs_in(self._port, record, indexes), strict=True):
            status = await self._status_of(job, record.lane)
            if status is None and index >= record.sent:
                if await self._give_up(record):
                    await self._expire(then, version, "not all jobs of its batch were enqueued")
                break
            if not _counts(status, collects=record.collects):
                if status is None or status.is_forgotten(self._port.now_ms()):
                    await self._expire(then, version, _forgotten(job))
                break
            ended.append(replace(then.call, id=job, member=Member(record.id, index, record.size)))
        await self._jobs.count_members(ended)
        return len(ended) == len(indexes)

    async def _give_up(self, record: Record) -> bool:
        """Stop a caller that has been silent for too long. Returns whether the batch has none now."""
        if self._port.now_ms() - record.sent_ms < (FAILED_MS if record.is_relayed else SILENT_MS):
            return False
        given_up = replace(record, given_up=record.given_up + 1)
        return (
            await change_record(self._port, record, lambda it: given_up if it == record else it) == given_up
        )

    async def _remind(self, call: Call, member: Member) -> float | None:
        status = await self._status_of(call.id, None)
        # The status of a done job may go within an hour, and that of any other only after FAILED_MS.
        was_done = status is None and self._port.now_ms() - call.enqueued_ms < FAILED_MS - SILENT_MS
        if was_done or _counts(status, collects=member.collects):
            await self._jobs.count_members([call])
        elif status is not None and not status.is_forgotten(self._port.now_ms()):
            return FAILED_MEMBER_SECONDS if status.is_final else MEMBER_SECONDS
        else:
            then, version = await self._jobs.read(member.batch)
            if then is not None and then.phase == "held":
                await self._expire(then, version, _forgotten(call.id))
        return None

    async def _watch(self, watch: Call) -> None:
        """Count the members that have ended. Callers of feature level 10 send a list, and no guard."""
        members, ended = _decode_watched(watch.arguments), list[Call]()
        for job, member in members:
            if not _counts(await self._status_of(job, None), collects=True):
                break
            ended.append(replace(watch, id=job, member=member))
        await self._jobs.count_members(ended)
        if left := members[len(ended) :]:
            await self._send_again(replace(watch, arguments=Raw(encode(left))))

    async def _status_of(self, job: str, lane: str | None) -> Status | None:
        try:
            return (await self._jobs.look(job, lane)).status
        except UnknownJob:  # a status is stored for longer than its `keep`
            return (await self._jobs.read(job)).status

    async def _send_again(self, guard: Call) -> None:
        """Schedule the next look. Unlike a message that waits in its queue, that survives a purge."""
        now_ms, (least, most) = self._port.now_ms(), GUARD_MS
        wait_ms = SPARE_GUARD_MS if guard.notes else min(most, max(least, now_ms - guard.enqueued_ms))
        await self._jobs.send([replace(guard, token=self._port.new_id(), due_ms=now_ms + wait_ms)])

    async def _expire(self, then: Status, version: int, reason: str) -> None:
        now_ms = self._port.now_ms()
        expired = then.with_error(Failure(0, "BatchIncomplete", reason, "", now_ms)).ended("expired", now_ms)
        if (await self._jobs.write(expired, version)).status == expired:
            self._tell(expired)


def _counts(status: Status | None, *, collects: bool) -> bool:
    return collects if status is None else status.phase == "done" or (collects and status.is_final)


def _forgotten(job: str) -> str:
    return f"job {job} of its batch has ended without a result, and can no longer be retried"
