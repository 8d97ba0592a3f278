"""Enqueues jobs, or finds those that have their id, their unique key or their debounce."""

from __future__ import annotations

import re
import zlib
from collections.abc import Container, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from millpond._core.tasks.call import Call, Claim
from millpond._core.tasks.claims import TOGETHER, UNKNOWN, Known
from millpond._core.tasks.edits import NO_EDIT, Edit, Latest, latest_edit, note_edit
from millpond._core.tasks.errands import errand_of
from millpond._core.tasks.looking import Looking
from millpond._core.tasks.port import ROUNDS_MAX, Put, too_many_conflicts
from millpond._core.tasks.status import (
    DONE_MS_MIN,
    Status,
)
from millpond.wire.errors import Forbidden, InvalidRequest, UnknownJob

_GENERATED: Final = re.compile(r"[12][0-9a-f]{31}")
"""The ids that are made for jobs begin with the time in ns, whose first digit is one of these until 2079."""


class Enqueued(NamedTuple):
    """The job that stands for a call. It is not new if `id=`, `unique=` or `debounce=` found another."""

    id: str
    is_new: bool


def found_key(job: str, enqueued_ms: int) -> str:
    """Return the key that says which other job a call has found. The call itself leaves no status."""
    return f"found:{enqueued_ms}:{job}"


class Enqueueing(Looking):
    """Gives each call its job."""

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

    async def _edited(self, call: Call, *, is_named: bool, is_stored: bool) -> tuple[Known, Claim]:
        """As `_rival`. After a failed attempt, only the queue knows whether a body still runs."""
        (status, version), claim, _ = await self._rival(call, is_named=is_named, is_stored=is_stored)
        if status is not None and status.attempts and _is_replaceable(status):
            is_held = True
            with suppress(Forbidden):  # the edit then waits, and a worker decides
                found = await self.port.find(status.call.lane, status.call.message_key)
                is_held = found is not None and found.place == "leased"
            status = replace(status, has_begun=is_held)
        return Known(status, version), claim

    async def _debounce(self, given: Call, *, is_named: bool, is_stored: bool) -> Enqueued:
        for turn in range(ROUNDS_MAX):
            if (
                (turn or is_stored) and not is_named and (await self.read(given.id)).version
            ):  # as in `enqueue`
                return Enqueued(given.id, is_new=not is_stored)
            other, claim = await self._edited(given, is_named=is_named, is_stored=is_stored)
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
            other, claim = await self._edited(call, is_named=False, is_stored=True)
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

    async def _replace(self, old: Call, version: int, new: Call) -> bool:
        """Give a waiting job other arguments and another time."""
        new = replace(new, id=old.id, key=old.key, member=old.member, former_due_ms=old.last_due_ms)
        if not await self._start(new, Claim(version)):
            return False
        await self._discard(old)
        return True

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


def _covers(known: Call, call: Call) -> bool:
    """Whether a known call is the same as this one, or a later one."""
    if known.enqueued_ms == call.enqueued_ms:
        return known.arguments == call.arguments
    return known.enqueued_ms > call.enqueued_ms


def _is_replaceable(status: Status) -> bool:
    """Whether a job still waits."""
    is_waiting = status.phase == "open" and not status.has_begun and status.cancel_ms is None
    return is_waiting and status.call.is_replaceable and not status.has_steps


def _has_to_wait(call: Call, other: Status | None) -> bool:
    """Whether a debounced call can neither replace another job nor run beside it."""
    return (
        other is not None
        and not (other.is_final or _is_replaceable(other))
        and (call.is_unique or other.call.id == call.id)
    )
