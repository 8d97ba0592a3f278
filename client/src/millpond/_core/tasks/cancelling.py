"""Cancels jobs, and runs those again that have ended without a result."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from millpond._core.tasks.call import Call
from millpond._core.tasks.claims import Known, known_of
from millpond._core.tasks.edits import NO_EDIT, Latest, latest_edit, note_edit
from millpond._core.tasks.looking import Looking
from millpond._core.tasks.port import ROUNDS_MAX, too_many_conflicts
from millpond._core.tasks.status import (
    JOB,
    Status,
    View,
    cancelled,
    put_of,
)
from millpond.wire.errors import Forbidden, InvalidRequest


class Cancelling(Looking):
    """Cancels and retries."""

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
            known = await self.read(job)
            status = known.status or Status(call)
            if status.call.token != call.token:
                continue
            if not status.is_final:
                await self.secure_end(call, cancels=known.version if status.has_steps else None)
                known = await self.write(wish := cancelling(status, now_ms), known.version)
                if known.status != wish:
                    continue
                if not wish.is_final:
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
                wishes.append((cancelling(status, now_ms), version))
        await self.port.together(
            [
                self.secure_end(it.call, cancels=version if it.has_steps else None)
                for it, version in wishes
                if it.call.member or it.has_steps
            ]
        )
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
            again = replace(call, due_ms=None, pause=None, expires_ms=None, former_due_ms=call.last_due_ms)
            if await self._start(replace(again, is_retried=True), claim):
                return
            if (await self.read(call.id)).version != version:  # somebody else has retried it
                return
        raise too_many_conflicts()


def cancelling(status: Status, now_ms: int) -> Status:
    """Return a status with the wish to cancel its job."""
    if status.phase == "held":  # it has no message
        return cancelled(status, now_ms, may_have_run=False)
    return replace(status, cancel_ms=now_ms)
