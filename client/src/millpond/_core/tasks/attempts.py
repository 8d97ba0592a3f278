"""What a worker does before and after the body of a job.

A status is stored before its message is settled. A message that comes again finds the status, repeats what
follows from it, and does not run.

A queue cannot tell which jobs of a dead worker had begun, and counts an attempt for some that had not (rule
Q6). That would fail a job without retries, so its start is stored before its body runs. An attempt without a
stored start then does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from millpond._core.tasks.batches import keep_batch, read_record
from millpond._core.tasks.call import NULL, Call, Pause, TaskInfo
from millpond._core.tasks.claims import UNKNOWN, Known, known_of
from millpond._core.tasks.edits import decode_edit
from millpond._core.tasks.errands import purpose_of
from millpond._core.tasks.guards import Guards
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Journal, run_of, slot_key
from millpond._core.tasks.port import ROUNDS_MAX, Lease, too_many_conflicts
from millpond._core.tasks.releases import last_unstored_start_ms
from millpond._core.tasks.schedules import run_schedule
from millpond._core.tasks.status import (
    UNFIT_MS,
    Failure,
    Progress,
    Status,
    cancelled,
    has_expired,
    put_of,
    remembered_ms,
)
from millpond._core.tasks.ticks import enqueue_run
from millpond.wire.errors import LeaseLost, UnknownJob

UNFIT_WAIT_SECONDS: Final = (1.0, 30.0)
"""The least and the most time between two tries of a job that waits for a release, or of an errand."""


class Ending(NamedTuple):
    """How an attempt has ended.

    `error` is retried and `fail` is not. `unfit`: the body did not run, because the worker does not know the
    task or refuses the arguments. `lost`: it did not run, because too many workers have died with the job.
    """

    kind: Literal["done", "error", "fail", "snooze", "cancelled", "unfit", "lost"]
    result: bytes = b"null"
    error: tuple[str, str, str] = ("", "", "")
    """The exception's type, message and traceback."""
    module: str = ""
    """The module of the exception's class."""
    seconds: float = 0.0
    """How long to snooze."""
    started_ms: int | None = None
    progress: Progress | None = None
    cause: Literal["error", "time_limit", "crash"] = "error"
    raised: tuple[BaseException, Any] | None = None
    """The exception and the job's context variables, if it was raised in this process."""
    has_steps: bool = False
    pause: Pause | None = None
    """With `snooze`: the step in which the job waits."""


class Ended(NamedTuple):
    """An attempt whose ending is to be stored."""

    call: Call
    lease: Lease
    known: Known
    ending: Ending
    wait_s: float | None
    """The wait before the next attempt after an error. None if there is none."""
    now_ms: int


Failing = Callable[[Status, Ended | None], AbstractAsyncContextManager[None]]
"""Surrounds the last step of a job that has failed for good, which several workers may take. It gets this
worker's attempt, if there was one.
"""


def wait_after(waits: Sequence[float], attempt: int) -> float | None:
    """Return the seconds between a failed attempt and the next, or None if it was the last."""
    return waits[attempt - 1] if attempt <= len(waits) else None


def lost_ending(waits: Sequence[float], attempt: int) -> Ending | None:
    """Return the ending of a job whose attempts have all gone to workers that died.

    A job with retries gets one more, since another job may have killed the worker (rule Q6).
    """
    if attempt <= len(waits) + 1 + bool(waits):
        return None
    return Ending("lost", error=("WorkerLost", "the worker died or was cut off during the last attempt", ""))


def needs_status(call: Call, lease: Lease) -> bool:
    """Whether a message has to pass `Attempts.admit`. The first delivery of an ordinary job does not."""
    has_time = call.due_ms is not None or call.expires_ms is not None
    return call.claim is not None or has_time or lease.may_have_run or lease.attempt > 1


class Attempts:
    """Decides whether the messages of one worker run, and stores how they end."""

    def __init__(
        self,
        jobs: Jobs,
        worker: str,
        *,
        find: Callable[[str], TaskInfo | None] = lambda _: None,
        tell: Callable[[Status], None] = lambda _: None,
        failing: Failing = lambda *_: nullcontext(),
    ) -> None:
        """`find` describes the worker's task of a name. `tell` gets each continuation that expires."""
        self._failing = failing
        self._find = find
        self._jobs = Jobs(jobs.port, is_worker=True)
        self._port = jobs.port
        self._worker = worker
        self._guards = Guards(self._jobs, tell)

    # --- before -----------------------------------------------------------------------------------------

    async def admit(self, call: Call, lease: Lease, *, lacks_retries: bool = False) -> Known | None:
        """Return the job's status if its body is to run. Otherwise settle the message, and return None."""
        jobs, is_reopened = self._jobs, False
        expects_no_status = lacks_retries and not needs_status(call, lease)  # the write will tell
        for _ in range(ROUNDS_MAX):
            known = UNKNOWN if expects_no_status else await jobs.read(call.id)
            expects_no_status = False
            status, now_ms = known.status or Status(call), self._port.now_ms()
            is_own = status.call.token == call.token
            is_closed = known.status is None or status.phase in ("failing", "failed")
            is_redrive_used = is_reopened or (lacks_retries and _has_failed_since_redrive(status, lease))
            if is_own and is_closed and lease.is_redriven and not is_redrive_used:
                if not await jobs.reopen(call, known.version):
                    await lease.reject("an unfinished job has its unique key")
                    return None
                is_reopened = (await jobs.read(call.id)).version != known.version
            elif call.claim is not None and (known.status is None or not is_own):
                if not await jobs.claim(call):
                    lease.ack()
                    return None
            elif not is_own or status.phase != "open":
                await self._settle(call, lease, status)
                return None
            elif status.holder is not None and status.holder[:2] > (lease.is_redriven, lease.attempt):
                lease.nack(
                    0.0, "a later attempt has begun"
                )  # if the lease is valid, the queue has lost count
                return None
            elif status.cancel_ms is not None or await self._is_batch_cancelled(call, lease):
                await jobs.write(cancelled(status, now_ms, may_have_run=lease.may_have_run), known.version)
            elif has_expired(call, now_ms) and not lease.is_redriven:
                await jobs.write(status.ended("expired", now_ms), known.version)
            elif lacks_retries or call.is_replaceable or call.is_resumed or status.has_steps:
                begun = await self._begun(status, lease, lacks_retries=lacks_retries)
                known = await jobs.write(begun, known.version)
                if known.status == begun:
                    return known
            else:
                return known
        raise too_many_conflicts()

    async def _begun(self, status: Status, lease: Lease, *, lacks_retries: bool) -> Status:
        """Return the status that says that this delivery begins."""
        lost = lease.attempt - 1
        if lacks_retries and lost and await self._has_never_begun(status):
            status = replace(status, unbegun_attempts=lost, earlier_attempts=status.earlier_attempts - lost)
        holder = lease.is_redriven, lease.attempt, self._port.new_id()
        return replace(status, has_begun=True, holder=holder)

    async def _has_never_begun(self, status: Status) -> bool:
        """Whether it is certain that no worker has begun the message of a job without retries."""
        if status.holder is not None or status.attempts > status.earlier_attempts:
            return False
        call = status.call
        if self._port.now_ms() >= remembered_ms(call):  # it may be done, and forgotten
            return False
        ready_ms = max(call.enqueued_ms, call.due_ms or 0)
        return ready_ms > await last_unstored_start_ms(self._port)

    async def _is_batch_cancelled(self, call: Call, lease: Lease) -> bool:
        """A member may be sent after its batch was cancelled, by somebody who dies before taking it back."""
        is_first = call.claim is not None and not (call.claim.is_retry or lease.is_redriven)
        if call.member is None or not (call.is_fixed and is_first):
            return False
        record = await read_record(self._port, call.member.batch)
        return record is not None and record.is_cancelled

    async def count_of(self, call: Call, delivery: int, attempt: int) -> int:
        """Return which try an attempt is, if the count starts again at each new result of a step."""
        advanced_at = (await Journal(call).read(self._port)).advanced_at
        return min(delivery, attempt - advanced_at + 1) if 0 < advanced_at <= attempt else delivery

    async def has_journal(self, call: Call) -> bool:
        return (await self._port.get([slot_key(run_of(call), 0)]))[0].value is not None

    async def suspend(self, call: Call, lease: Lease, known: Known, pause: Pause) -> None:
        """Let a job wait in a step, and settle its message."""
        if call.batch_size:
            await keep_batch(self._port, call)
        await self._jobs.suspend(call, lease, known, pause)

    async def handle_other(self, call: Call, lease: Lease, due_ms: int) -> None:
        """Handle and settle a tick that was due at this time, an errand, a watch or a reminder."""
        if purpose_of(call):
            await self._run_errand(call, lease, due_ms)
            return
        if call.kind == "tick":
            await enqueue_run(self._jobs, call, call.task, due_ms)
        elif (again_s := await self._guards.handle(call)) is not None:
            lease.release(again_s)
            return
        lease.ack()

    async def _run_errand(self, call: Call, lease: Lease, due_ms: int) -> None:
        is_job = call.kind == "job"  # an earlier worker has made it one
        if (known := await self.admit(call, lease) if is_job else UNKNOWN) is None:
            return
        match purpose_of(call):
            case "edit":
                is_done = await self._jobs.enqueue_edit(decode_edit(call.arguments))
            case "schedule":
                is_done = await run_schedule(self._jobs, call, due_ms, self._find)
            case "wake":
                is_done = await self._jobs.handle_wake(call)
            case _:  # it is for a later millpond
                is_done = False
        if not is_done:
            if known.status is not None and known.status.unfit_since_ms:  # or it would fail after an hour
                await self._jobs.change(call, known, partial(replace, unfit_since_ms=None))
            lease.release(_pause_after(self._port.now_ms() - (due_ms or call.enqueued_ms)))
            return
        if is_job:
            await self._jobs.change(call, known, lambda status: status.ended("done", self._port.now_ms()))
        lease.ack()

    # --- after ------------------------------------------------------------------------------------------

    async def finish(self, attempts: Sequence[Ended]) -> list[Status]:
        """Store the endings of attempts with one write, and settle their messages. It can be repeated after
        an error. Returns the status of each job.
        """
        now_ms = self._port.now_ms()
        statuses = [self._after(each, each.known.status or Status(each.call)) for each in attempts]
        writes = [put_of(it, each.known.version, now_ms) for it, each in zip(statuses, attempts, strict=True)]
        others: dict[int, Known] = {}
        done: list[int] = []
        for index, stored in enumerate(await self._port.put(writes)):
            if stored.value != writes[index].value:
                others[index] = known_of(stored)
            elif statuses[index].phase != "done":
                others[index] = Known(statuses[index], stored.version)
            elif attempts[index].call.key or attempts[index].call.member or statuses[index].has_steps:
                done.append(index)
            else:  # nothing follows from it, so no trouble of the others holds it up
                attempts[index].lease.ack()
        await self._jobs.follow_up([statuses[index] for index in done])
        for index in done:
            attempts[index].lease.ack()
        if others:
            rest = [self._finish_one(attempts[index], statuses[index], it) for index, it in others.items()]
            for index, status in zip(others, await self._port.together(rest), strict=True):
                statuses[index] = status
        return statuses

    async def _finish_one(self, ended: Ended, wanted: Status, known: Known) -> Status:
        if known.status != wanted:
            known = await self._jobs.change(ended.call, known, partial(self._after, ended))
        status, lease = known.status, ended.lease
        assert status is not None, "it was written, or another was found"
        if status.phase != "open" or status.call.token != ended.call.token:
            return await self._settle(ended.call, lease, status, ended)
        if _is_overtaken(ended, status):
            lease.release(UNFIT_WAIT_SECONDS[0])
        elif status.unfit_since_ms is not None:
            lease.release(_pause_after(ended.now_ms - status.unfit_since_ms))
        else:
            lease.nack(ended.wait_s or 0.0, _reason_of(status))
        return status

    def _after(self, ended: Ended, status: Status) -> Status:
        """Return the status of an unfinished job after an attempt."""
        if _is_overtaken(ended, status):
            return status
        ending, now_ms, kind = ended.ending, ended.now_ms, ended.ending.kind
        has_run = ending.started_ms is not None or kind in ("error", "fail")
        attempts = max(status.attempts, status.earlier_attempts + ended.lease.attempt - (not has_run))
        unfit_since_ms = status.unfit_since_ms
        status = replace(
            status,
            phase="done" if kind == "done" else status.phase,
            result=Raw(ending.result) if kind == "done" else NULL,
            attempts=attempts,
            progress=ending.progress or status.progress,
            started_ms=ending.started_ms or status.started_ms,
            finished_ms=now_ms,
            worker=self._worker,
            has_steps=status.has_steps or ending.has_steps,
            unfit_since_ms=(unfit_since_ms or now_ms) if kind == "unfit" else None,
        )
        if kind == "done":
            return status
        if kind == "cancelled":
            return cancelled(status, now_ms, may_have_run=ended.lease.may_have_run)
        if kind == "unfit" and unfit_since_ms is not None:  # its error takes the place of the last try's
            status = replace(status, errors=status.errors[:-1])
        failure = Failure(attempts, *ending.error, now_ms, self._worker, ending.module, ending.started_ms)
        status = status.with_error(failure)
        if status.cancel_ms is not None:
            return cancelled(status, now_ms, may_have_run=has_run)
        if kind == "unfit":
            is_last = now_ms - (unfit_since_ms or now_ms) >= UNFIT_MS
        else:
            is_last = kind != "error" or ended.wait_s is None
        status = replace(status, has_begun=False)  # so an edit need not wait for the retries
        return replace(status, phase="failing") if is_last else status

    async def _settle(self, call: Call, lease: Lease, status: Status, ended: Ended | None = None) -> Status:
        """Settle a message whose job is over, or belongs to another message. Returns the job's status."""
        if status.call.token != call.token:
            lease.ack()
        elif status.phase in ("failing", "failed"):
            await self._jobs.secure_end(call)
            with suppress(LeaseLost, UnknownJob):  # the next holder of the message does the rest
                await lease.reject(_reason_of(status))
                async with self._failing(status, ended):
                    status = (await self._jobs.look(call.id, call.lane)).status  # which makes it final
        else:
            await self._jobs.follow_up([status])
            lease.expire() if status.phase == "expired" else lease.ack()
        return status


def _has_failed_since_redrive(status: Status, lease: Lease) -> bool:
    """Whether an earlier attempt of a redriven message has failed, and its worker died before it said so."""
    if status.phase != "failing" or status.holder is None:
        return False
    was_redriven, attempt, _ = status.holder
    return was_redriven and attempt < lease.attempt


def _is_overtaken(ended: Ended, status: Status) -> bool:
    """Whether another worker has begun the job since this attempt began."""
    return ended.known.status is not None and status.holder not in (None, ended.known.status.holder)


def _pause_after(waited_ms: int) -> float:
    least, most = UNFIT_WAIT_SECONDS
    return min(most, max(least, waited_ms / 4000))


def _reason_of(status: Status) -> str:
    return f"{status.errors[-1].type}: {status.errors[-1].message}" if status.errors else ""
