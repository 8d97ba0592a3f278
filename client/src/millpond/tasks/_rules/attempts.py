"""What a worker does before and after the body of a job.

A status is stored before its message is settled. So a message that comes again finds the status, and does not
run. The worker itself stores only the result of a plain job, and asks the job's owner for everything else.

A queue cannot tell which jobs of a dead worker had begun, and counts an attempt for some that had not (rule
Q6). That would fail a job without retries, so the start of such a job is stored before its body runs. An
attempt without a stored start then does not count.

`tasks.handling` admits and suspends jobs, and `tasks.dispatch` and `testing.tasks` finish them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from itertools import count
from typing import Any, Final, Literal, NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from millpond._core.worker.messages import LocalHolder, Message
from millpond._jobs.backend_types import Put
from millpond._jobs.call import NULL, Pause, TaskCall, TaskInfo
from millpond._jobs.control_messages import purpose_of
from millpond._jobs.history import Entry
from millpond._jobs.outcomes import Kind, ReportedOutcome, after_attempt
from millpond._jobs.owner.commands import (
    Admitted,
    Answer,
    Begin,
    Continue,
    Delivery,
    Described,
    Finish,
    Overtaken,
    Page,
    ReadSteps,
    Refused,
    Report,
    Sighting,
    Suspend,
)
from millpond._jobs.ownership import trace_fields
from millpond._jobs.status import BATCH_INCOMPLETE, Progress, Status, has_expired, put_of
from millpond.tasks._rules.batches import keep_batch
from millpond.tasks._rules.deadlocks import Waiter, check_wait, waits_for
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.leftovers import keep_unread
from millpond.tasks._rules.locks import Lock
from millpond.tasks._rules.owner_client import ask, ask_each
from millpond.tasks._rules.passes import Admission, TimedPage
from millpond.tasks._rules.port import Lease
from millpond.tasks._rules.schedules import run_schedule
from millpond.tasks._rules.ticks import enqueue_run
from millpond.tasks._unowned_format import claims, repair_messages
from millpond.tasks._unowned_format.guards import Guards
from millpond.tasks._unowned_format.members import count_legacy_members
from millpond.wire.errors import InvalidRequest, LeaseLost, UnknownJob
from millpond.wire.records.record import NO_HEADERS
from millpond.wire.trace_context import TraceContext

UNRUNNABLE_WAIT_SECONDS: Final = (1.0, 30.0)
"""The least and the most time between two tries of a job that cannot run yet, or of a tick."""

_NO_CHUNKS: Final = 1 << 30
"""The number of a chunk that no history has. A read from there returns only the history's counters."""


class NextRun(NamedTuple):
    """The fields of a `Continue` that a pass knows."""

    successor: TaskCall
    signals: tuple[Entry, ...]
    seen_signals: int
    is_graceful: bool = False


class AttemptOutcome(NamedTuple):
    """How an attempt has ended."""

    kind: Kind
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
    entries: tuple[Entry, ...] = ()
    """The entries of the history that the pass has not stored yet."""
    is_retrying: bool = False
    """With `pause`: whether a function waits for its next try, and no step has got a new result."""
    next_run: NextRun | None = None
    """With `snooze`: how the job continues after `continue_as`."""
    stored_ms: int | None = None
    """When the body ended, if its own thread has stored the result (rule N6)."""
    lack_of_space: str = ""
    """With `snooze`: the backend's error, if the job goes back because its output has found no space."""
    shape: bytes = b"null"
    """What the JSON of `result` does not say."""
    of_items: tuple[Any, ...] = ()
    """For a call of a bulk task: each job's own `AttemptOutcome`, or None if it shares that of the call."""
    log: str = ""
    """With an `error`: the last lines that the attempt has logged."""
    runs_again: bool = False
    """With `done`: whether unread messages give the job a new run."""

    @property
    def exception(self) -> BaseException | None:
        """The exception of `raised`."""
        if self.raised is None:
            return None
        exception, _ = self.raised
        return exception


class Ended(NamedTuple):
    """An attempt whose outcome is to be stored."""

    call: TaskCall
    lease: Lease
    admission: Admission
    outcome: AttemptOutcome
    wait_s: float | None
    """The wait before the next attempt after an error. None if there is none."""
    now_ms: int
    early_messages: int = 0
    """As in `Finish`."""


class DetachedLease(Message[None, None]):
    """Stands for the lease of an attempt whose body still runs. Settling it reaches no queue."""

    @classmethod
    def of(cls, lease: Lease) -> DetachedLease:
        """Return one with the attempt number of the real lease."""
        detached = cls("", 0, 0, 0, None, None, NO_HEADERS)
        detached.lease = LocalHolder(lease.attempt - 1)
        return detached


Failing = Callable[[Status, Ended | None], AbstractAsyncContextManager[None]]
"""A context manager around the last work on a job that has failed for good. Several workers may do that work
for the same job. It gets the job's status, and this worker's attempt if there was one.
"""


def wait_after(waits: Sequence[float], attempt: int) -> float | None:
    """Return the seconds between a failed attempt and the next, or None if it was the last."""
    if attempt > len(waits):
        return None
    return waits[attempt - 1]


def lost_outcome(waits: Sequence[float], attempt: int) -> AttemptOutcome | None:
    """Return the outcome of a job whose attempts have all gone to workers that died, or None if it may still
    run.

    A job with retries gets one more attempt, since another job may have killed the worker (rule Q6).
    """
    if attempt <= len(waits) + 1 + bool(waits):
        return None
    return AttemptOutcome(
        "lost", error=("WorkerLost", "the worker died or was cut off during the last attempt", "")
    )


def needs_status(call: TaskCall, lease: Lease) -> bool:
    """Whether a message has to pass `Attempts.admit`. The first delivery of a plain job does not."""
    if call.claim is not None:  # the message may not count
        return True
    if call.due_ms is not None or call.expires_ms is not None:  # it may be cancelled, or expired
        return True
    return lease.may_have_run or lease.attempt > 1


class Attempts:
    """Decides whether the messages of one worker run, and stores how they end.

    A plain job costs one replicated write to enqueue, one to finish, and one for its start if it is slow or
    has no retries. A missing start proves that a job has not begun only for its `keep` from its due time, and
    for at least an hour. A job that began before its task got `retries=0` has no stored start, so it gets
    another attempt.
    """

    def __init__(
        self,
        jobs: Jobs,
        worker: str,
        *,
        find: Callable[[str], TaskInfo | None] = lambda _: None,
        tell: Callable[[Status], None] = lambda _: None,
        failing: Failing = lambda *_: nullcontext(),
        drops_unread: Callable[[TaskCall, dict[str, int]], bool] = lambda *_: False,
    ) -> None:
        """`find` returns the worker's task of a name. `tell` gets each continuation that has expired.
        `drops_unread` is asked about each job that is done with unread messages, with their number by
        channel.
        """
        self._drops_unread = drops_unread
        self._failing = failing
        self._find_task = find
        self._on_expired = tell
        self._jobs = Jobs(jobs.port, is_worker=True, on_skip=jobs.on_skip)
        self._port = jobs.port
        self._worker = worker
        self._guards = Guards(self._jobs, tell)
        self._id = jobs.port.new_id()[-20:]
        self._numbers = count()

    # --- before -----------------------------------------------------------------------------------------

    def delivery_of(
        self, call: TaskCall, lease: Lease, trace: TraceContext | None = None, *, is_graceful: bool = False
    ) -> Delivery:
        """Name a lease for the job's owner."""
        name = f"{self._id}-{next(self._numbers)}"
        return Delivery(
            name,
            call,
            lease.attempt,
            lease.is_redriven,
            is_graceful=is_graceful,
            notes_renames=True,
            **trace_fields(trace),
        )

    def lock_of(self, call: TaskCall, slot_key: str) -> Lock:
        return Lock(self._port, slot_key, call)

    async def must_wait(self, call: TaskCall, lease: Lease, lock: Lock | None) -> bool:
        """Give a message back for a while if another job holds its lock (rule J22), or an earlier job with
        its unique key still undoes its steps (rule J5). Returns whether it has. Raises Deadlock if the
        holder waits for this job.
        """
        earlier = await self._jobs.read(call.follows) if call.follows not in ("", call.id) else None
        follows_clean_up = earlier is not None and earlier.is_undoing and earlier.may_still_run
        pause_s = _pause_after(self._port.now_ms() - call.runnable_ms)
        if not follows_clean_up or await waits_for(self._port, call.follows, call.id):
            holder = "" if lock is None else await lock.blocker()
            if not holder:
                return False
            if call.member:  # a child, whose parent may hold another lock
                await check_wait(self._port, Waiter(call, call.id), [holder], pause_ms=round(1000 * pause_s))
        lease.release(pause_s)
        return True

    async def admit(
        self,
        delivery: Delivery,
        lease: Lease,
        *,
        lacks_retries: bool = False,
        order: str = "",
        lane: str = "",
        pause_label: str | None = None,
    ) -> Admission | None:
        """Decide whether a job's body is to run, and return what is known about the job if so. Otherwise
        settle the message, and return None. `order`, `lane` and `pause_label` are as in `Begin`.
        """
        call = delivery.call
        port = self._port
        has_legacy_claim = call.claim is not None and not call.is_owned
        if has_legacy_claim and not await claims.counts(self._jobs, call, lease):
            lease.ack()
            return None

        needs_owner = lacks_retries or order or lane
        if not needs_owner and self._may_be_plain(call, lease):  # a read is cheaper than a command
            status = await self._jobs.read(call.id)
            if status is None or _is_open_and_plain(status):
                return Admission(delivery, status)

        to_send = delivery
        if call.token:  # the job has a record, with the arguments
            to_send = replace(delivery, call=replace(call, arguments=NULL))
        asked_ms = port.now_ms()
        begin = Begin(call.id, to_send, lease.may_have_run, lacks_retries, order, lane, pause_label)
        (answer,) = await ask_each(port, [begin])
        if isinstance(answer, Admitted):
            page = TimedPage(answer.page, asked_ms, port.now_ms())
            notes_renames = answer.status is not None and answer.status.notes_renames
            return Admission(delivery, answer.status, page, notes_renames=notes_renames)
        if isinstance(answer, Overtaken):  # if the lease is valid, the queue has lost count
            lease.nack(0.0, "a later attempt has begun")
        elif isinstance(answer, Refused) and isinstance(answer.error, InvalidRequest):
            await lease.reject(answer.error.reason)
        else:
            await self._settle(call, lease, answer)
        return None

    def _may_be_plain(self, call: TaskCall, lease: Lease) -> bool:
        """Whether nothing about this delivery calls for a decision of the job's owner."""
        if call.token or lease.is_redriven:
            return False
        return not has_expired(call, self._port.now_ms())

    async def count_of(self, call: TaskCall, delivery: int, attempt: int) -> int:
        """Return which try an attempt is, if the count starts again at each new result of a step. `delivery`
        is the count without that rule, and `attempt` the number that users see.
        """
        page = await ask(self._port, ReadSteps(call.id, _NO_CHUNKS))
        if isinstance(page, Page) and 0 < page.advanced_at <= attempt:
            return min(delivery, attempt - page.advanced_at + 1)
        return delivery

    async def suspend(self, admission: Admission, lease: Lease, outcome: AttemptOutcome) -> None:
        """Let a job wait in a step, or begin its next run, and settle its message."""
        call = admission.delivery.call
        delivery = _delivery_to_send(admission)
        if call.batch_size:
            await keep_batch(self._port, call)
        reported = ReportedOutcome(
            "snooze", self._port.now_ms(), progress=outcome.progress, entries=outcome.entries
        )
        command: Suspend | Continue
        next_run = outcome.next_run
        if next_run is not None:
            # The successor's arguments replace those of the job, and both together may not fit a command.
            delivery = replace(delivery, call=replace(call, arguments=Raw(b"{}"), shape=NULL))
            command = Continue(call.id, delivery, outcome=reported, **next_run._asdict())
        else:
            assert outcome.pause is not None, "the pass has ended in a wait"
            command = Suspend(call.id, delivery, outcome.pause, reported)
        if isinstance(await ask(self._port, command), Overtaken):
            lease.release(0.0)
        else:
            lease.ack()

    async def handle_other(self, call: TaskCall, lease: Lease, due_ms: int) -> None:
        """Handle and settle a message that is no job: a tick that was due at `due_ms`, a control message, or
        a legacy SDK's guard.
        """
        takes_turns = call.kind == "tick" and purpose_of(call) in ("", "schedule") and not call.is_unique
        if takes_turns and not lease.take_slot(1, f"ticks:{call.id}"):  # rule J27
            return
        if purpose_of(call):
            await self._run_control_message(call, lease, due_ms)
            return
        if call.kind == "tick":
            await enqueue_run(self._jobs, call, call.task, due_ms)
        elif (again_s := await self._guards.handle(call)) is not None:
            lease.release(again_s)
            return
        lease.ack()

    async def _run_control_message(self, call: TaskCall, lease: Lease, due_ms: int) -> None:
        admission = None
        if call.kind == "job":  # a legacy SDK has turned it into a job, which needs a status
            admission = await self.admit(self.delivery_of(call, lease), lease)
            if admission is None:
                return
        if purpose_of(call) == "schedule":
            is_done = await run_schedule(self._jobs, call, due_ms, self._find_task)
        else:
            is_done = await repair_messages.handle(self._jobs, call)
        if not is_done:
            lease.release(_pause_after(self._port.now_ms() - (due_ms or call.enqueued_ms)))
        elif admission is None:
            lease.ack()
        else:
            ended = Ended(call, lease, admission, AttemptOutcome("done"), None, self._port.now_ms())
            await self.finish([ended])

    # --- after ------------------------------------------------------------------------------------------

    async def finish(self, attempts: Sequence[Ended]) -> None:
        """Store the outcomes of attempts together, and settle their messages. After an error, call it again
        with those whose leases are not settled.
        """
        plain = list[Ended]()
        others = list[Ended]()
        for ended in attempts:
            if is_plain_result(ended):
                plain.append(ended)
            else:
                others.append(ended)
        if not others:
            await self._finish_plain(plain)
        elif not plain:
            await self._finish_by_owners(others)
        else:  # side by side, so that an error with one kind does not hold up the other
            await self._port.together([self._finish_plain(plain), self._finish_by_owners(others)])

    async def _finish_plain(self, attempts: Sequence[Ended]) -> None:
        """Store results on the condition that their jobs have no record. The other results go to their
        owners.
        """
        now_ms = self._port.now_ms()
        with_record = []
        writes = [self.plain_write_of(ended, now_ms) for ended in attempts]
        if writes:
            for ended, write, stored in zip(attempts, writes, await self._port.put(writes), strict=True):
                if stored.value == write.value:
                    ended.lease.ack()
                else:
                    with_record.append(ended)
        await self._finish_by_owners(with_record)

    def plain_write_of(self, ended: Ended, now_ms: int) -> Put:
        """Return the write that stores a plain result unless its job has a record. Any thread may call it."""
        status = after_attempt(Status(ended.call), self._reported_outcome_of(ended), ended.lease.attempt)
        return put_of(status, 0, now_ms)

    async def _finish_by_owners(self, attempts: Sequence[Ended]) -> None:
        commands = [
            Finish(
                ended.call.id,
                _delivery_to_send(ended.admission),
                self._reported_outcome_of(ended),
                ended.early_messages,
            )
            for ended in attempts
        ]
        settlements = []
        for ended, answer in zip(attempts, await ask_each(self._port, commands), strict=True):
            is_done = isinstance(answer, Described) and answer.status.phase == "done" and not answer.unread
            member = ended.call.member
            if is_done and (member is None or member.is_watched):  # a legacy member has to be counted first
                ended.lease.ack()
            else:
                settlements.append(self._after_finish(ended, answer))
        if settlements:
            await self._port.together(settlements)

    def _reported_outcome_of(self, ended: Ended) -> ReportedOutcome:
        outcome = ended.outcome
        # A job's `keep` counts from its end, which must not lie in the past because this clock is behind.
        behind_ms = max(0, -self._port.skew_ms()) if outcome.kind in ("done", "cancelled") else 0
        return ReportedOutcome(
            outcome.kind,
            ended.now_ms + behind_ms,
            self._worker,
            Raw(outcome.result) if outcome.kind == "done" else NULL,
            outcome.started_ms and outcome.started_ms + behind_ms,
            outcome.progress,
            outcome.error,
            outcome.module,
            ended.wait_s is not None,  # is_retried
            ended.lease.may_have_run,
            ended.admission.status is not None or outcome.has_steps,  # is_fenced
            outcome.entries,
            ended.admission.is_repeat,
            Raw(outcome.shape) if outcome.kind == "done" else NULL,
            outcome.log,
            outcome.runs_again,
        )

    async def _after_finish(self, ended: Ended, answer: Answer) -> None:
        """Settle a message, or give it back for a further try, as the owner's answer to `Finish` says."""
        lease = ended.lease
        if isinstance(answer, Overtaken):
            lease.release(UNRUNNABLE_WAIT_SECONDS[0])
        elif not isinstance(answer, Described) or answer.status.phase != "open":
            await self._settle(ended.call, lease, answer, ended)
        elif answer.status.unfit_since_ms is not None:
            lease.release(_pause_after(ended.now_ms - answer.status.unfit_since_ms))
        else:
            lease.nack(ended.wait_s or 0.0, _reason_of(answer.status))

    async def _settle(self, call: TaskCall, lease: Lease, answer: Answer, ended: Ended | None = None) -> None:
        """Settle a message whose job is over, or has another message."""
        if isinstance(answer, Refused):
            raise answer.error
        if not isinstance(answer, Described):
            lease.ack()
            return
        status = replace(answer.status, call=call)
        if status.phase in ("failing", "failed"):
            with suppress(LeaseLost, UnknownJob):  # the next holder of the message does the rest
                await lease.reject(_reason_of(status))
                async with self._failing(status, ended):
                    is_dead = lease.outcome == "reject" and not isinstance(lease, DetachedLease)
                    status = await self._report_rejection(answer.status, lease, is_dead=is_dead)
                if status.is_final:
                    await count_legacy_members(self._port, [status])
            return

        if answer.unread and not self._drops_unread(call, answer.unread):
            await keep_unread(self._jobs, call, answer.unread)
        await count_legacy_members(self._port, [status])
        if status.phase != "expired":
            lease.ack()
            return
        last_error = status.last_error
        if last_error is not None and last_error.type == BATCH_INCOMPLETE:
            self._on_expired(status)
        lease.expire()

    async def _report_rejection(self, status: Status, lease: Lease, *, is_dead: bool) -> Status:
        """Tell the owner that a job's message is dead, which fails the job (rule J7). Returns its status.

        Unless the rejection has reached the queue (`is_dead`), search there. After a false report, the owner
        would take the message's next delivery for a redrive.
        """
        call = status.call
        if is_dead and not (status.is_cancel_requested or lease.is_cancelled):  # those get no dead letter
            dead = Sighting("dead", lease.attempt, _reason_of(status))
            answer = await ask(self._port, Report(call.id, status.stamp, dead, None))
            if isinstance(answer, Described):
                return answer.status
        return (await self._jobs.inspect(call.id, call.lane)).status


def _is_open_and_plain(status: Status) -> bool:
    """Whether a job may run without a word from its owner."""
    if status.phase != "open" or status.is_cancel_requested:
        return False
    return status.is_plain


def is_plain_result(ended: Ended) -> bool:
    """Whether an attempt is done, and its job is not known to have a record or to need one."""
    call = ended.call
    outcome = ended.outcome
    if ended.admission.status is not None or outcome.has_steps:
        return False
    if call.token or call.member:
        return False
    return outcome.kind == "done"


def _delivery_to_send(admission: Admission) -> Delivery:
    """Return a delivery, without its arguments if the owner has them."""
    delivery = admission.delivery
    if admission.status is None:
        return delivery
    return replace(delivery, call=replace(delivery.call, arguments=NULL))


def _pause_after(waited_ms: int) -> float:
    """Return the seconds until the next try of a message that has waited so long: a quarter of that, within
    bounds.
    """
    least, most = UNRUNNABLE_WAIT_SECONDS
    return min(most, max(least, waited_ms / 4000))


def _reason_of(status: Status) -> str:
    """Return the reason that the queue stores with a failed message."""
    last = status.last_error
    if last is None:
        return ""
    return f"{last.type}: {last.message}"
