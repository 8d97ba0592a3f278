"""Stores the statuses of jobs, claims their ids and keys, and takes the steps that follow their end."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import NULL, Call, Claim, encode, queue_of
from millpond._core.tasks.ids import UNIQUE
from millpond._core.tasks.members import add_members, guards_of, is_complete
from millpond._core.tasks.port import ROUNDS_MAX, Found, Outgoing, Port, Put, Stored, too_many_conflicts
from millpond._core.tasks.status import (
    DONE_MS_MIN,
    JOB,
    Status,
    View,
    concluded,
    decode_status,
    opened,
    put_of,
)
from millpond.wire.errors import Forbidden, MillpondError, QueueFull

REMINDER_MS: Final = 5000
TOGETHER: Final = 1000
"""The most jobs in one step of a call for many."""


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


def known_of(stored: Stored) -> Known:
    """Decode the value of a job's key."""
    return UNKNOWN if stored.value is None else Known(decode_status(stored.value), stored.version)


class Claims:
    """The steps that all others are made of."""

    def __init__(self, port: Port, *, is_worker: bool = False) -> None:
        self.port = port
        self._is_worker = is_worker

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

    async def _start(self, call: Call, claim: Claim) -> bool:
        """Send a message that counts only if it wins its claim. Returns whether it has."""
        call = replace(call, token=self.port.new_id(), claim=claim)
        await self.send([call])
        if await self.claim(call):
            return True
        await self._discard(call)
        return False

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
            write = Put(UNIQUE + call.key, encode(_Key(call)), call.claim.key_version)
            if call.claim.is_retry:  # its status depends on the earlier one
                (stored,) = await self.port.put([write])
            else:
                opening = put_of(Status(call), call.claim.version, self.port.now_ms())
                stored, of_job = await self.port.put_both(write, opening)
                if of_job.value == opening.value:
                    return True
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
            (stored,) = await self.port.get([UNIQUE + key])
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
            await self.port.put([Put(UNIQUE + key, value, version, 24 * DONE_MS_MIN)])

    async def send_guards(self, then: Call, lane: str) -> None:
        """Send the guards of a continuation, before it is held."""
        with suppress(Forbidden):  # those of another principal are still scheduled
            await self.send(guards_of(then, queue_of(lane), self.port.now_ms()))

    async def hold(self, then: Call) -> None:
        """Store a continuation, unless it is known. That has to happen before any of its members is sent."""
        await self.write(Status(then, "held"), 0)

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

    async def secure_end(self, call: Call, *, cancels: int | None = None) -> None:
        """Make sure that a batch learns of a member's end, although the member's message is about to go."""
        if call.member is not None and call.member.collects:
            await self._remind(call, REMINDER_MS)

    async def _remind(self, call: Call, delay_ms: int) -> None:
        now_ms, token = self.port.now_ms(), self.port.new_id()
        reminder = Call(call.id, call.task, call.queue, NULL, now_ms, 0, "reminder", token, now_ms + delay_ms)
        await self.send([replace(reminder, member=call.member)])


def _delay_ms(call: Call, now_ms: int) -> int:
    return 0 if call.due_ms is None else max(0, call.due_ms - now_ms)
