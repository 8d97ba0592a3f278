"""The stored status of a job, and how its state follows from that status and from where its message is.

A `Status` has a *phase*, which is stored. Users see a *state*, which `View` derives from the phase and from
the queue's answer about the message. `JobInfo` describes a job for users. Two things hold:

- A plain job with retries has no status until it ends, or an attempt fails.
- A final status changes only by a retry or a redrive.

The `owner` package writes statuses, and `attempts` writes those of plain jobs. `client/go/job_status.go` has
the same rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, NamedTuple, TypeAlias, get_args

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._jobs.backend_types import Found, Put, Stored
from millpond._jobs.call import ALL_WAKES, NULL, TaskCall, encode
from millpond._jobs.output.stored import Output
from millpond._jobs.ownership import Owned
from millpond._jobs.sizes import VALUE_BYTES_MAX
from millpond._jobs.timeline import JobEvent as JobEvent  # noqa: PLC0414 - it is part of a JobInfo
from millpond._jobs.timeline import timeline_of
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.errors import JobFailed
from millpond.wire.jobs import FAILED_MS as FAILED_MS  # noqa: PLC0414 - it is about statuses
from millpond.wire.jobs import JOB as JOB  # noqa: PLC0414 - whoever reads a status needs its key
from millpond.wire.jobs import NEVER_MS, NO_MESSAGE

State: TypeAlias = Literal[
    "scheduled", "queued", "running", "retrying", "done", "failed", "cancelled", "expired"
]
"""The state of a job. `"done"`, `"failed"`, `"cancelled"` and `"expired"` are final."""
Phase: TypeAlias = Literal["held", "open", "failing", "done", "failed", "cancelled", "expired"]
"""The stored stage of a job. The last four are final.

- `held`: the job has no message in a queue.
- `open`: the job has a message, whose place in the queue says the job's state.
- `failing`: the last attempt has failed, and the message is to become a dead letter.
"""
WaitsFor: TypeAlias = Literal[
    "time",
    "retry",
    "batch",
    "order",
    "queue",
    "resume",
    "worker",
    "release",
    "limit",
    "turn",
    "signal",
    "jobs",
    "message",
]
"""What a job is waiting for, in a form that programs can check. `JobInfo.why` explains it."""
Rank: TypeAlias = tuple[bool, int]
"""Orders the deliveries of one message: by whether they were redriven, and then by their attempt."""

STATES: Final[tuple[State, ...]] = get_args(State)
"""All job states, with the four final states last."""
FINAL: Final[dict[str, State]] = {state: state for state in STATES[4:]}
"""The final phases, each with the state of the same name."""

STATUS_BYTES_MAX: Final = 1_000_000
"""The most JSON of a status. One with a value beyond VALUE_BYTES_MAX may have that much more."""
ERRORS_MAX: Final = 10
"""A status has the errors of this many attempts, the latest ones."""
DONE_MS_MIN: Final = 3_600_000
"""The least time for which a done job's status is stored, so that a repeated delivery finds it."""
UNRUNNABLE_MS: Final = 3_600_000
"""How long a job waits for a release that knows its task and takes its arguments."""
CANCEL_MS: Final = 5000
"""How long after a cancellation others leave the final status to whoever withdraws the job's message. Only
that party learns whether the job may have run.
"""
BATCH_INCOMPLETE: Final = "BatchIncomplete"
"""The type of the error of a continuation that has waited in vain."""
DEADLOCK: Final = "Deadlock"
"""The type of the error of a child that is cancelled to break a cycle of waits (rule J23)."""
ERASED: Final = "millpond.erased"
"""The task in the marker that replaces the record of an erased job (rule J29)."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Failure(Struct, frozen=True):
    """The stored error of one attempt."""

    attempt: int
    type: str
    message: str
    traceback: str
    at_ms: int
    worker: str = ""
    module: str = ""
    started_ms: int | None = None
    log: str = ""


@dataclass(frozen=True)
class Progress:
    """The progress that a job last reported with `current().progress`."""

    done: float
    """The amount of work completed, in a unit that the task chooses."""
    of: float | None = None
    """The total amount of work, or `None` if it was not reported."""
    note: str = ""


class Status(Struct, frozen=True, omit_defaults=True):
    """What is stored about a job."""

    call: TaskCall
    phase: Phase = "open"
    attempts: int = 0
    earlier_attempts: int = 0
    """What to add to the queue's count to get the job's attempts. It is the number of attempts before the
    last `retry` or redrive, which the queue no longer counts, less `unbegun_attempts`.
    """
    errors: tuple[Failure, ...] = ()
    result: Raw = NULL
    progress: Progress | None = None
    started_ms: int | None = None
    finished_ms: int | None = None
    worker: str = ""
    has_begun: bool = False
    """Whether a worker has taken the job, so that `debounce` cannot replace it. A plain job does not store
    this.
    """
    cancel_ms: int | None = None
    """When a caller asked to cancel the job."""
    unfit_since_ms: int | None = None
    """Since when the job is unrunnable: workers have not known the task, or have refused its arguments."""
    is_adopted: bool = False
    """Whether a batch has found this unique job, and counts it as a member."""
    holder: tuple[bool, int, str] | None = None
    """The latest delivery that has begun, as (whether it was redriven, its attempt, its id). No earlier
    delivery may end the job, and so free the job's key or id for another (rule J4). The properties
    `holder_rank` and `holder_id` name the parts.
    """
    has_steps: bool = False
    """Whether the job is known to have a history."""
    unbegun_attempts: int = 0
    """The attempts that the queue has counted for workers that died before they began the job."""
    withdraw_ms: int | None = None
    """From when the owner takes back the message of a job that is being cancelled."""
    is_cancel_told: bool = False
    """Whether the job's worker was told of the cancellation, and its body has not stopped in time."""
    owned: Owned | None = None
    """None for a plain job, and for a job of a legacy SDK that no command has touched."""
    is_repeat: bool = False
    """Whether a handler may have begun the message before the latest attempt did, as before a snooze."""
    shape: Raw = NULL
    """What the JSON of `result` does not say."""

    @property
    def is_final(self) -> bool:
        return self.phase in FINAL

    @property
    def ends_by_owner(self) -> bool:
        """Whether the job is unfinished, and has an owner that will write its end whatever its queue does."""
        return self.owned is not None and self.phase not in FINAL

    @property
    def may_still_run(self) -> bool:
        """Whether the job has neither ended nor used up its attempts."""
        return self.phase in ("held", "open")

    @property
    def is_cancel_requested(self) -> bool:
        """Whether a caller has asked to cancel the job while its message was in a queue."""
        return self.cancel_ms is not None

    @property
    def last_error(self) -> Failure | None:
        """The error of the latest attempt that has failed."""
        return self.errors[-1] if self.errors else None

    @property
    def is_plain(self) -> bool:
        """Whether the job is no more than its first message, so that any worker may store its end."""
        call = self.call
        if self.owned is not None or self.has_steps:
            return False
        if call.member is not None or call.batch_size is not None:
            return False
        return not (call.token or call.key)

    # --- its message ------------------------------------------------------------------------------------

    @property
    def has_message(self) -> bool:
        """Whether `call.message_key` names a message."""
        return self.phase != "held" and self.call.token != NO_MESSAGE

    @property
    def has_owned_message(self) -> bool:
        """Whether the owner has produced the job's message. No worker begins such a message
        without asking.
        """
        if self.owned is None or not self.owned.token:
            return False
        return self.owned.token == self.call.token

    @property
    def has_legacy_message(self) -> bool:
        """Whether the job's latest message is one that legacy workers run without asking the owner."""
        return self.has_message and not self.has_owned_message

    @property
    def has_unbegun_owned_message(self) -> bool:
        """Whether the job waits in its queue, and no worker can begin it without the owner's consent."""
        if self.phase != "open" or self.has_begun:
            return False
        return self.has_owned_message

    @property
    def is_to_be_produced(self) -> bool:
        """Whether the owner has made a token, and does not know yet that its message is in the queue."""
        return self.owned is not None and self.owned.stage == "posting"

    @property
    def has_early_message(self) -> bool:
        """Whether the job is asleep, but may begin with a message from before its turn (rule J30)."""
        owned = self.owned
        return (
            owned is not None and bool(owned.token) and owned.stage == "asleep" and owned.wake_ms is not None
        )

    @property
    def depends_on_message(self) -> bool:
        """Whether the job's state can change with its message: it is unfinished, or its dead letter may be
        redriven.
        """
        return self.phase == "failed" or not self.is_final

    # --- the delivery that has it (rule J4) -------------------------------------------------------------

    @property
    def holder_id(self) -> str | None:
        """The id of the latest delivery that has begun."""
        if self.holder is None:
            return None
        _, _, delivery_id = self.holder
        return delivery_id

    @property
    def holder_rank(self) -> Rank | None:
        """The rank of the latest delivery that has begun."""
        if self.holder is None:
            return None
        is_redriven, attempt, _ = self.holder
        return is_redriven, attempt

    def has_later_attempt_than(self, rank: Rank) -> bool:
        """Whether a delivery that comes after this rank has begun."""
        holder_rank = self.holder_rank
        return holder_rank is not None and holder_rank > rank

    # --- what it waits for ------------------------------------------------------------------------------

    @property
    def has_waiting_edit(self) -> bool:
        """Whether a debounced call waits for the end of this job."""
        return self.owned is not None and self.owned.edit_ms is not None

    @property
    def has_groups(self) -> bool:
        """Whether the owner counts other jobs for this one: children, or the members of its batch."""
        return self.owned is not None and self.owned.has_groups

    @property
    def is_undoing(self) -> bool:
        """Whether the job is cancelled gracefully, and runs only to undo its steps (rule J13)."""
        return self.owned is not None and bool(self.owned.undoing)

    @property
    def notes_renames(self) -> bool:
        """Whether a pass has run steps, and would have noted each renamed one that it began (rule J25)."""
        return self.owned is not None and self.owned.notes_renames

    @property
    def needs_graceful_worker(self) -> bool:
        """Whether the job is to undo its steps, and its latest pass has run without `graceful_cancel`."""
        return self.owned is not None and self.is_undoing and not self.owned.is_graceful

    @property
    def is_tentative(self) -> bool:
        """Whether the record of a new job may still go: its unique key is taken, or its queue refuses it."""
        if self.owned is None or self.phase != "held":
            return False
        return self.owned.is_refusable or self.owned.application is not None

    @property
    def is_suspended(self) -> bool:
        """Whether the job waits in a step."""
        if self.call.pause is None or self.holder is not None:
            return False
        return self.may_still_run and not self.is_cancel_requested

    @property
    def is_snoozing(self) -> bool:
        """Whether the job is suspended for a snooze, and not in one of its steps."""
        return self.is_suspended and self.call.pause is not None and self.call.pause.seen == ALL_WAKES

    @property
    def is_being_withdrawn(self) -> bool:
        """Whether the job is cancelled as soon as its message is taken out of its queue."""
        return self.phase == "open" and self.is_cancel_requested

    @property
    def awaited_fifo(self) -> str:
        """The FIFO in which the job waits for its turn, if it does (rule J21)."""
        ticket = None if self.owned is None else self.owned.ticket
        return "" if ticket is None or ticket.state == "first" or self.is_final else ticket.fifo

    @property
    def keeps_place(self) -> bool:
        """Whether the job has ended without a result, and pauses its FIFO until it is retried or skipped."""
        return self.is_final and self.owned is not None and self.owned.ticket is not None

    @property
    def failure_id(self) -> str | None:
        """Names the failure after which the job keeps its place: the job, its ticket and its retries."""
        if self.owned is None or self.owned.ticket is None or not self.is_final:
            return None
        return f"{self.call.id}:{self.owned.ticket.id}:{self.owned.retries}"

    @property
    def awaits_batch(self) -> bool:
        """Whether the job is a continuation that waits for its batch."""
        if self.phase != "held":
            return False
        # A legacy SDK stores the phase `held` only for a continuation.
        return self.owned is None or self.owned.awaits_batch

    # --- its record -------------------------------------------------------------------------------------

    @property
    def is_erased(self) -> bool:
        """Whether this is only the marker of an erased job, which keeps late workers from writing."""
        return self.call.task == ERASED

    @property
    def has_history_inside(self) -> bool:
        """Whether the record has the job's history, and not only a key of its own (see `owner.steps`)."""
        return self.owned is not None and self.owned.journal != NULL

    @property
    def output(self) -> Output | None:
        """What the record has of the job's output. None if the job has emitted nothing."""
        return None if self.owned is None else self.owned.output

    @property
    def stamp(self) -> str:
        """A text that changes whenever what a queue has said about the job's message may be outdated."""
        holder = self.holder_id or ""
        return f"{self.call.token}/{self.phase}/{self.attempts}/{self.earlier_attempts}/{holder}"

    def is_forgotten(self, now_ms: int) -> bool:
        """Whether callers are told that the job is unknown. Its status may be stored for longer
        (`kept_ms`).
        """
        return now_ms >= self.forgotten_ms

    @property
    def forgotten_ms(self) -> int:
        """When the job's `keep` has passed. A failed job stays as long as its dead letter, and so does a job
        whose batch waits for its retry.
        """
        if self.finished_ms is None or not self.is_final:
            return NEVER_MS
        if self.phase == "failed" or self.keeps_place:
            return NEVER_MS
        if self.phase != "done" and not self.is_erased:
            member = self.call.member
            batch_needs_result = member is not None and not member.collects
            if self.is_adopted or batch_needs_result:
                return NEVER_MS
        return self.finished_ms + self.call.keep_ms

    def ended(self, phase: Phase, now_ms: int) -> Status:
        """Return this status with a final phase."""
        return replace(self, phase=phase, finished_ms=now_ms)

    @property
    def fatal_error(self) -> Failure | None:
        """The error that has ended the job, if one has."""
        last = self.last_error
        is_deadlocked = last is not None and (last.type, last.at_ms) == (DEADLOCK, self.finished_ms)
        return last if self.phase == "failed" or is_deadlocked else None

    def with_error(self, failure: Failure) -> Status:
        if failure in self.errors:  # a write whose outcome was unknown is repeated
            return self
        return replace(self, errors=(*self.errors, failure)[-ERRORS_MAX:])


decode_status: Final = json.Decoder(Status).decode


def status_in(stored: Stored) -> Status | None:
    """Decode the value of a job's key."""
    return None if stored.value is None else decode_status(stored.value)


def stamp_of(status: Status | None) -> str:
    """Return a job's `Status.stamp`, or the empty text if the job has no status."""
    return "" if status is None else status.stamp


def put_of(status: Status, version: int, now_ms: int) -> Put:
    """Return the write of a status. A status that is too large loses its older errors, and then its
    arguments.
    """
    value = encode(status)
    call = status.call
    largest_bytes = max(len(call.arguments) + len(call.shape), len(status.result) + len(status.shape))
    bytes_max = STATUS_BYTES_MAX + max(0, largest_bytes - VALUE_BYTES_MAX)
    while len(value) > bytes_max and len(status.errors) > 1:
        status = replace(status, errors=status.errors[1:])
        value = encode(status)
    if len(value) > bytes_max:
        value = encode(replace(status, call=replace(call, arguments=NULL, shape=NULL)))
    return Put(JOB + call.id, value, version, kept_ms(status, now_ms))


def kept_ms(status: Status, now_ms: int) -> int | None:
    """Return for how long a status is stored from now on. None: the job is unfinished."""
    call = status.call
    if status.phase == "done":
        least_ms = max(call.keep_ms, DONE_MS_MIN) + max(0, call.former_due_ms - now_ms)
        is_member = call.member is not None or status.is_adopted
        if is_member:  # its continuation may run much later, and read the result
            return max(least_ms, FAILED_MS)
        return least_ms
    if not status.is_final:
        return None
    return max(call.keep_ms, FAILED_MS + max(0, call.last_due_ms - now_ms))


def remembered_ms(call: TaskCall) -> int:
    """Return until when a missing status proves that a job is not done. Later, the status may
    have expired.
    """
    return call.runnable_ms + max(call.keep_ms, DONE_MS_MIN)


def concluded(status: Status, found: Found | None, now_ms: int) -> Status | None:
    """Return the final status of an unfinished job that no worker will finish, or None if a worker still may.

    `found` is where the job's message is, or None if its queue does not have it.
    """
    if found is None or found.place == "settled":
        return _concluded_without_message(status, now_ms)
    if found.place == "dead":
        if status.phase == "failing":
            return replace(status, phase="failed")
        # The queue has given the message up by itself, so no worker has stored an error.
        attempts = max(status.attempts, status.earlier_attempts + found.failures)
        status = status.with_error(Failure(attempts, "DeadLetter", found.reason, "", now_ms))
        return replace(status, attempts=attempts).ended("failed", now_ms)
    waits_in_queue = found.place in ("ready", "waiting") and status.phase == "open"
    if waits_in_queue and has_expired(status.call, now_ms):
        return status.ended("expired", now_ms)
    return None


def _concluded_without_message(status: Status, now_ms: int) -> Status | None:
    if status.cancel_ms is not None:
        if now_ms < status.cancel_ms + CANCEL_MS:
            return None
        return cancelled(status, now_ms, may_have_run=True)
    if status.phase == "failing":
        return status.ended("failed", now_ms)
    return status.ended("expired", now_ms)


def cancelled(status: Status, now_ms: int, *, may_have_run: bool) -> Status:
    """Return the status of a cancelled job. It has 0 attempts only if it certainly never ran."""
    may_have_run = may_have_run or status.call.is_resumed
    return replace(status, attempts=max(status.attempts, int(may_have_run))).ended("cancelled", now_ms)


def has_expired(call: TaskCall, now_ms: int) -> bool:
    """Whether a job is past its time to live."""
    return call.expires_ms is not None and now_ms >= call.expires_ms


class View(NamedTuple):
    """A job's status, and where its message is if the job is unfinished."""

    status: Status
    found: Found | None = None

    @property
    def state(self) -> State:
        """The state that users see."""
        status, found = self
        if status.is_final:
            return FINAL[status.phase]
        if status.is_to_be_produced:
            return "queued"
        if found is None or found.place == "scheduled":
            return "scheduled"
        if found.place == "leased" and found.has_begun:
            return "running"
        if found.failures or status.unfit_since_ms is not None:
            return "retrying"
        if found.is_put_off:
            return "scheduled"
        return "queued"

    @property
    def is_delayed_in_queue(self) -> bool:
        """Whether a failed attempt or a snooze has put the job's message off."""
        return self.state == "retrying" or (self.found is not None and self.found.is_put_off)

    @property
    def is_waiting(self) -> bool:
        """Whether the job is scheduled because it waits in a step, for its batch or for its order."""
        if self.state != "scheduled":
            return False
        status = self.status
        return status.call.pause is not None or status.awaits_batch or bool(status.awaited_fifo)


@dataclass(frozen=True, kw_only=True)
class JobError:
    """The error of a failed attempt."""

    attempt: int
    type: str
    """The name of the exception's class."""
    module: str
    """The module that defines the exception's class."""
    message: str
    traceback: str
    at: datetime
    """When the attempt failed."""
    worker: str
    started_at: datetime | None = None
    """When the attempt started, if known."""
    log: str = ""
    """The last lines that the attempt logged."""


@dataclass(frozen=True, kw_only=True)
class StepTry:
    """One failed try of a step's function."""

    started_at: datetime
    finished_at: datetime
    error: str
    """The exception, as `Type: message`."""


@dataclass(frozen=True, kw_only=True)
class StepInfo:
    """The status of one step of a job."""

    name: str
    kind: str
    """`"step"` for a function, `"sleep"`, `"signal"`, `"message"`, or `"jobs"` for child jobs."""
    state: str
    """`"running"`, `"waiting"`, `"done"`, `"failed"`, `"cancelled"` or `"timed_out"`, or `"received"` for a
    signal that the job has not asked for yet. A function is `"waiting"` between two tries.
    """
    started_at: datetime
    finished_at: datetime | None
    """When the step ended, or `None` while it is running or waiting."""
    until: datetime | None
    """When the sleep ends, the next try is due, or the wait times out."""
    result: Any
    """The result, as a JSON value. It is `None` if it was omitted because of its size."""
    error: str | None
    """The step's exception as text, or why a result is missing."""
    batch: str | None
    """The ID under which `app.batch` finds the step's child jobs."""
    channel: str | None = None
    """The channel that a `"message"` step reads from."""
    result_bytes: int | None = None
    """The size of the result in bytes if it was omitted, otherwise `None`."""
    failed_tries: tuple[StepTry, ...] = ()
    """The last ten failed tries before the latest try."""


@dataclass(frozen=True, kw_only=True)
class ChildInfo:
    """A child job that its parent is still waiting for.

    `task`, `state`, `step` and `waits_for` come from the child's `job.info()`, and are `None` if the child
    cannot be read.
    """

    id: str
    called_in: str
    """The name of the parent's step that started the child."""
    why: str
    """A sentence that says what the child is doing or waiting for."""
    task: str | None = None
    state: State | None = None
    step: str | None = None
    waits_for: WaitsFor | None = None


@dataclass(frozen=True, kw_only=True)
class JobInfo(AsDict):
    """A snapshot of a job's status.

    `waits_for`, `why`, `steps`, `unread_messages`, `unread_channels`, `children`, `unfinished_children`,
    `order`, `is_order_paused` and `blocked_by` take extra requests, so `Job.info` and `TaskAdmin.info` set
    them, but job lists do not. A list sets `waits_for` only if it is `"order"`.

    If the queue cannot be read within five seconds, `why` says so and `waits_for` is `None`. The number of
    jobs ahead in `why` is an estimate: it counts jobs with a higher priority, and older jobs with the same
    priority. With fair scheduling, it counts all waiting jobs. An app that uses a directory reports that
    there is no worker whenever none of the queue's jobs is running.
    """

    id: str
    task: str
    queue: str
    state: State
    priority: str
    arguments: Any
    """The arguments, as JSON values by parameter name."""
    result: Any
    """The result, as a JSON value."""
    attempts: int
    """The number of attempts, including one that is running."""
    errors: tuple[JobError, ...]
    """The errors of the last ten failed attempts, oldest first."""
    progress: Progress | None
    """The last progress report, or `None` if there is none."""
    enqueued_at: datetime
    due_at: datetime | None
    """When the job, or its next retry, is scheduled to run."""
    started_at: datetime | None
    """When the latest attempt started. It can be `None` during a running attempt's first second."""
    finished_at: datetime | None
    """When the job reached its final state, or `None` if it is unfinished."""
    worker: str
    """The name of the worker that is running the job, or last ran it."""
    batch: str | None
    """The ID of the `then` job of this job's batch, if any."""
    waits_for: WaitsFor | None = field(default=None, compare=False)
    """What the job is waiting for, as a single word."""
    why: str = field(default="", compare=False)
    """A sentence that explains why the job is waiting."""
    steps: tuple[StepInfo, ...] = field(default=(), compare=False)
    """The job's steps, including up to 20 step functions that are running."""
    is_waiting: bool = False
    """Whether a scheduled job is waiting in a step, for its batch or for its order, and not just delayed."""
    step: str | None = None
    """The name of the step in which the job is waiting, or of a step function that has been running for about
    a second or longer. If several are running, it is the one that started first.
    """
    unread_messages: int = field(default=0, compare=False)
    """The number of messages that the job has not consumed yet."""
    waited: float | None = None
    """Seconds from the job's due time to `started_at`, or `None` if that may not have been its
    first start.
    """
    unread_channels: Mapping[str, int] = field(default_factory=dict, compare=False)
    """The number of unread messages, by channel."""
    children: tuple[ChildInfo, ...] = field(default=(), compare=False)
    """The first five unfinished child jobs. A batch's jobs are not children of its `then` job."""
    unfinished_children: int = field(default=0, compare=False)
    """The total number of unfinished child jobs."""
    is_ordered: bool = False
    """Whether the job has an `order` value."""
    order: str | None = field(default=None, compare=False)
    """The order value of a job that holds it or waits for it. It can be `None` if no worker has declared the
    task with the template that the job was enqueued with.
    """
    is_order_paused: bool = field(default=False, compare=False)
    """Whether that value is paused, by request or by a failed job."""
    blocked_by: str | None = field(default=None, compare=False)
    """The ID of the job that holds that value, if it is another job."""
    failure_id: str | None = None
    """The ID to pass to `App.skip`, while this job's failure pauses its order value."""

    @property
    def is_final(self) -> bool:
        """Whether the job is done, failed, cancelled or expired."""
        return self.state in FINAL

    @property
    def timeline(self) -> tuple[JobEvent, ...]:
        """The job's past and planned events, in chronological order."""
        return timeline_of(self)

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self) | {"timeline": [dict_of(event) for event in self.timeline]}


def info_of(view: View) -> JobInfo:
    """Describe a job, with the progress that its last attempt ended with."""
    status, found = view
    state = view.state
    call = status.call
    attempts = status.attempts
    worker = status.worker
    due_ms = call.first_due_ms
    step = None
    if call.pause is not None and state == "scheduled":
        due_ms = call.pause.until_ms
        step = call.pause.name
    if found is not None and not status.is_final:  # the queue knows more than the status
        begun_attempts = status.earlier_attempts + found.failures
        if state == "running":
            begun_attempts += 1
            worker = found.worker
        attempts = max(attempts, begun_attempts)
        if found.is_put_off:
            due_ms = found.due_ms
    finished_ms = None
    if status.is_final and status.finished_ms:  # in other phases, that field means nothing
        finished_ms = status.finished_ms
    return JobInfo(
        id=call.id,
        task=call.task,
        queue=call.queue,
        state=state,
        priority=call.priority,
        arguments=json.decode(call.arguments),
        result=json.decode(status.result),
        attempts=attempts,
        errors=tuple(_error_of(failure) for failure in status.errors),
        progress=status.progress,
        enqueued_at=time_of(call.enqueued_ms),
        due_at=optional_time_of(due_ms),
        started_at=optional_time_of(status.started_ms),
        finished_at=optional_time_of(finished_ms),
        worker=worker,
        batch=None if call.member is None else call.member.batch,
        waits_for="order" if status.awaited_fifo else None,
        is_ordered=bool(call.order),
        failure_id=status.failure_id,
        is_waiting=view.is_waiting,
        step=step,
        waited=first_wait(call, status.started_ms, attempts, is_repeat=status.is_repeat),
    )


def first_wait(call: TaskCall, started_ms: int | None, attempt: int, *, is_repeat: bool) -> float | None:
    """Return the seconds that a job has waited for a worker, or None unless this start was its first."""
    if started_ms is None or attempt > 1:
        return None
    if is_repeat or call.is_resumed:
        return None
    return max(0, started_ms - max(call.enqueued_ms, call.due_ms or 0)) / 1000


def _error_of(failure: Failure) -> JobError:
    return JobError(
        attempt=failure.attempt,
        type=failure.type,
        module=failure.module,
        message=failure.message,
        traceback=failure.traceback,
        at=time_of(failure.at_ms),
        worker=failure.worker,
        started_at=optional_time_of(failure.started_ms),
        log=failure.log,
    )


def failure_of(status: Status) -> JobFailed:
    """Return the error for those who wait for the result of a job that has ended without one."""
    call = status.call
    state = status.phase
    last = status.fatal_error
    if last is None:
        return JobFailed(id=call.id, task=call.task, state=state)
    return JobFailed(
        id=call.id,
        task=call.task,
        state=state,
        type=last.type,
        message=last.message,
        traceback=last.traceback,
    )


def time_of(time_ms: int) -> datetime:
    """Convert ms since 1970 to an aware datetime."""
    return _EPOCH + timedelta(milliseconds=time_ms)


def optional_time_of(time_ms: int | None) -> datetime | None:
    """As `time_of`, for a time that may be missing."""
    return None if time_ms is None else time_of(time_ms)
