"""Finds out how a job is, from its status and its message."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from msgspec import json
from msgspec.structs import replace

from millpond._core.tasks.call import Call, Claim, decode_call, is_id
from millpond._core.tasks.claims import Claims
from millpond._core.tasks.journal import Journal
from millpond._core.tasks.members import member_ids
from millpond._core.tasks.port import ROUNDS_MAX, Found, too_many_conflicts
from millpond._core.tasks.reasons import own_reason, queue_reason
from millpond._core.tasks.status import (
    JobInfo,
    Progress,
    Status,
    View,
    info_of,
    remembered_ms,
    time_of,
)
from millpond._core.tasks.step_infos import steps_of
from millpond.wire.errors import Forbidden, MillpondError, UnknownJob

_decode_progress: Final = json.Decoder(Progress).decode


def progress_key(job: str, attempt: int) -> str:
    """Return the key of what a running attempt has reported."""
    return f"progress:{attempt}:{job}"


def start_key(job: str, attempt: int) -> str:
    """Return the key of when an attempt began. Only attempts that take some time have it."""
    return f"start:{attempt}:{job}"


class Looking(Claims):
    """Looks at jobs, and completes the steps that it finds unfinished."""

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
        """Describe one job, and say why it waits if it does."""
        view = await self.look(job, lane)
        info, call = await self.with_steps(view), view.status.call
        if info.is_final or info.state == "running":
            return info
        if (reason := own_reason(view, info, self.port.now_ms())) is None:
            try:
                outlook = await self.port.outlook(call.lane, call.message_key)
            except MillpondError as error:  # the rest of the answer still holds
                return dataclasses.replace(info, why=f"It waits in its queue, which cannot be read: {error}.")
            reason = queue_reason(view, outlook, self.port.now_ms())
        return dataclasses.replace(info, waits_for=reason.waits_for, why=reason.why)

    async def with_steps(self, view: View) -> JobInfo:
        """Describe one job with its steps."""
        (info,) = await self.described([view])
        if view.status.has_steps or (info.attempts and info.state != "done"):
            return dataclasses.replace(info, steps=steps_of(await Journal(view.status.call).read(self.port)))
        return info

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
            if found.place != "settled" or now_ms < remembered_ms(call):
                return await self._conclude(Status(call), 0, found, now_ms)
        if (await self.read(job)).status is None:
            raise UnknownJob(id=job)
        return None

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


def call_in(found: Found) -> Call | None:
    """Return the job's call in a message, or None if the message is something else."""
    try:
        call = decode_call(found.value)
    except ValueError:
        return None
    return call if call.kind == "job" else None
