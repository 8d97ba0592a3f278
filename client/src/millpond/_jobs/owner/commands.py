"""The commands that an owner takes, and its answers. Both travel as JSON, tagged with the name of their
class.

Every command can be sent again: a repeat changes nothing more, and gets the same answer. An owner that is
still at work answers `Later`, and the command is decided again when the job has changed.

Callers and workers send commands through `owner_client`, and owners send them to each other as `effects`.
`machine` names the handler of each. `client/go` sends the same JSON.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Literal, TypeAlias

from msgspec import Raw, Struct, field, json

from millpond._jobs.backend_types import Found, Place
from millpond._jobs.call import NULL, Pause, TaskCall
from millpond._jobs.history import Entry
from millpond._jobs.ids import UNIQUE
from millpond._jobs.outcomes import ReportedOutcome
from millpond._jobs.ownership import MessageName, Request, Watcher
from millpond._jobs.selection import Position, Selection
from millpond._jobs.status import JOB, Rank, State, Status
from millpond.wire.errors import ERRORS, ErrorCode, MillpondError
from millpond.wire.jobs import FIFO

CUT: Final = Raw(b'"cut"')
"""The shape of an entry whose value `ReadSteps` has left out."""


class Delivery(Struct, frozen=True, omit_defaults=True):
    """One lease of a job's message. Deliveries are ordered by `rank` (rule J4)."""

    id: str
    call: TaskCall
    """The message. Its arguments may be left out if the job is known to have a record."""
    attempt: int
    is_redriven: bool = False
    trace: tuple[str, str] | None = None
    baggage: str = ""
    is_graceful: bool = False
    """Whether a cancellation has to let the job undo its steps, once it has begun any (rule J13)."""
    notes_renames: bool = False
    """Workers always set it, since an owner of feature level 28 otherwise ignores rule J25 for the job."""

    @property
    def rank(self) -> Rank:
        return self.is_redriven, self.attempt


class Sighting(Struct, frozen=True, omit_defaults=True):
    """Where a queue has a message."""

    place: Place
    failures: int = 0
    reason: str = ""
    topic: Literal["same", "missing", "another"] = "same"
    """Whether the topic with the queue's name is still the one to which the message was produced. If it is
    missing or another one, `place` is `settled`.
    """


def sighting_of(found: Found | None) -> Sighting | None:
    """Return what an owner has to know about a message that was found."""
    return None if found is None else Sighting(found.place, found.failures, found.reason)


class _Command(Struct, frozen=True, omit_defaults=True, tag_field="command", tag=str.lower):
    job: str

    @property
    def key(self) -> str:
        """The key whose leader decides the command."""
        return JOB + self.job


# --- of callers -----------------------------------------------------------------------------------------


class Enqueue(_Command, frozen=True):
    """Make a job, or find the one that has its id, its unique key or its debounce. The answer is Unknown if
    the owner cannot place the job behind the one in `request.after`.
    """

    call: TaskCall
    request: Request


class Hold(_Command, frozen=True):
    """Store the continuation of a batch, and say how many of its members are enqueued."""

    call: TaskCall
    request: Request
    enqueued_ms: int
    """The `enqueued_ms` of the members."""
    collects: bool
    """Whether a member counts however it ends, and not only when it is done."""
    sent: int = 0
    """How many members the caller has enqueued so far."""
    is_first: bool = False
    """Whether this is the caller's first command for the batch. Only such a command revives a batch that was
    given up.
    """
    is_relayed: bool = False
    """Whether an outbox sends the members. The owner then waits much longer for the next ones."""


class Signal(_Command, frozen=True):
    """Store a signal, and wake the job. `call` is the message of a job that may have no record."""

    name: str
    value: Raw
    call: TaskCall | None = None
    trace: tuple[str, str] | None = None
    has_imported: bool = False
    """Whether the caller has imported the steps of a legacy SDK, after the answer `Unconverted`."""
    shape: Raw = NULL
    """What the JSON of `value` does not say."""


class Message(_Command, frozen=True):
    """Add a message to a channel of the job (rule J12). `call` and `shape` are as for a signal."""

    channel: str
    value: Raw
    request: str
    """Names the call. It is the same when the command is sent again, and differs between calls."""
    idempotency_key: str = ""
    call: TaskCall | None = None
    shape: Raw = NULL
    keeps_existing: bool = False
    """Whether an earlier message with the key stands for this one even if it had another value."""


class Cancel(_Command, frozen=True):
    """Cancel a job. `call` is the message of a job that may have no record."""

    call: TaskCall | None = None
    withdraws: bool = False
    """Whether the caller takes the message back itself, and then sends `Withdrawn`."""
    is_child: bool = False
    """Whether the job's parent cancels it. The job may then not have been enqueued yet."""
    has_imported: bool = False
    """As for a signal."""
    round: int = 0
    """For a child: the parent's round that is cancelled."""
    force: bool = False
    """Whether a job with steps ends without a further pass."""
    deadlock: str = ""
    """The error of a child that would wait for its turn forever. If it has its turn, it stays (rule J23)."""


class Withdrawn(_Command, frozen=True):
    """Say that the message with the key `message` was taken out of its queue, for the job's cancellation."""

    message: str
    may_have_run: bool


class Drop(Struct, frozen=True):
    """The steps that a retry drops. It holds only if the history still has as many chunks as `slots` says."""

    entry: Entry
    names: tuple[str, ...]
    slots: int


class Retry(_Command, frozen=True):
    """Run a job again that has ended without a result, or wake one that is suspended for a snooze."""

    request: Request
    drop: Drop | None = None


class Report(_Command, frozen=True):
    """Say where the job's message was while its status had this stamp. `sighting` is None for nowhere."""

    stamp: str
    sighting: Sighting | None
    call: TaskCall | None = None


class Keep(_Command, frozen=True):
    """Keep an ended job for as long as if it had just ended."""


class ReadSteps(_Command, frozen=True):
    """Read the history from a chunk on."""

    start: int = 0
    value_bytes_max: int | None = None
    """A large history leaves out larger values. Their entries have that size as `value`, and the shape `CUT`.
    """


class Peek(_Command, frozen=True):
    """Read the first unread message of a channel whose number is above `after`."""

    channel: str
    after: int = 0


class ReadMembers(_Command, frozen=True):
    """Read how many members of a continuation's batch have finished, and the ids in one chunk."""

    chunk: int | None = None


class Recall(_Command, frozen=True):
    """Ask which job stands for the stored call that had this id."""

    enqueued_ms: int


class CountJobs(_Command, frozen=True):
    """Count the jobs in the catalog of a partition. `job` is any id that belongs to that partition."""

    wanted: Selection


class ListJobs(_Command, frozen=True):
    """List the newest jobs in the catalog of a partition. `job` is any id that belongs to that partition."""

    wanted: Selection
    limit: int
    before: Position | None = None


class Flush(_Command, frozen=True):
    """Wait until the messages that an owner is producing are in their queues, and their records say so (rule
    J3). `job` is any id that belongs to its partition.
    """


class SetPaused(_Command, frozen=True):
    """Pause or resume an order value (rule J28). `job` is the name of the value's FIFO."""

    label: str | None
    """The value as it is shown. None resumes it."""

    @property
    def key(self) -> str:
        return FIFO + self.job


class Skip(_Command, frozen=True):
    """Make a failed job give up the ticket that it has kept, unless it was retried since.

    `retries` is that of its record, as the caller has read it.
    """

    ticket: str
    retries: int


class ListPaused(_Command, frozen=True):
    """Name the paused FIFOs of a partition that follow `after`. `job` is any id of the partition."""

    after: str = ""


class Erase(_Command, frozen=True):
    """Replace the record of an ended job with a marker, if the job has this run (rule J29). A debounced call
    with this run that waits for the job is dropped.
    """

    run: str


class Copies(Struct, frozen=True, omit_defaults=True):
    """What one job may have stored of erased jobs."""

    results: set[tuple[str, int, int, str]] = set()
    """For each child with a result: the name of its step, its index, when it ended, and its id."""
    failed: set[str] = set()
    """The ids of jobs whose errors it may have quoted."""


class Rewrite(_Command, frozen=True):
    """Delete the key `target`, or write it again without `copies` (rule J29). `job` is the job that the key
    belongs to, or else any id of the key's partition.
    """

    target: str
    copies: Copies | None = None


# --- of workers -----------------------------------------------------------------------------------------


class HandOver(_Command, frozen=True):
    """Remove a cancelled job's unread message, which has become a leftover (rule J19)."""

    number: int


class Declare(_Command, frozen=True):
    """Name all tasks that have `graceful_cancel` (rule J13). `job` is any id that is of the partition."""

    graceful_tasks: tuple[str, ...]


class Begin(_Command, frozen=True):
    """Ask whether a delivery is to run."""

    delivery: Delivery
    may_have_run: bool = False
    stores_start: bool = False
    """Whether to store the start even if the job is plain. A job without retries needs that (rule Q6)."""
    order: str = ""
    """The order value of a job whose caller did not know that its task has one (rule J21)."""
    lane: str = ""
    """The lane of a task with a limit of 1, if the job's message is in another one (rule J22)."""
    pause_label: str | None = None
    """That of a job whose caller did not know that its task has `on_failed="pause"` (rule J28)."""


class Store(_Command, frozen=True):
    """Add entries to the history. The answer has the chunks from `seen` on."""

    delivery: Delivery
    seen: int
    entries: tuple[Entry, ...] = ()
    attempt: int = 0
    """The job's attempt, which becomes `Page.advanced_at` if an entry is a result."""
    takes_over: bool = False
    """Whether to begin by fencing earlier deliveries of a plain job, for which no `Begin` was sent."""
    number: int = 0
    """Counts the delivery's commands that have new entries. A repeat has the same number, and
    adds nothing.
    """
    cancels: str = ""
    """The step whose unfinished children are to be cancelled."""
    announces_steps: bool = False
    """Whether a step's function is about to run, so that the job has steps even without entries."""


class Emit(_Command, frozen=True):
    """Append lines to the job's output, which has `position` lines so far (rule J15)."""

    writer: str
    """The id of the delivery."""
    position: int
    lines: tuple[Raw, ...]
    unfinished: tuple[int, ...] = ()
    """As in `Output`."""
    delivery: Delivery | None = None
    """Left out once an `Emit` has made this delivery the one that has the job."""


class Suspend(_Command, frozen=True):
    """Let a job wait in a step. Its message no longer counts then."""

    delivery: Delivery
    pause: Pause
    outcome: ReportedOutcome


class Continue(_Command, frozen=True):
    """Begin a new run of a job with the task and the arguments of `successor` (rule J14)."""

    delivery: Delivery
    successor: TaskCall
    outcome: ReportedOutcome
    signals: tuple[Entry, ...] = ()
    """The signals that no step has taken. The new run keeps them."""
    seen_signals: int = 0
    """How many signals the pass knew of. If the job has more, it gets another pass instead."""
    is_graceful: bool = False
    """Whether the successor's task has `graceful_cancel`. The job has begun, so that holds at once."""


class Finish(_Command, frozen=True):
    """Store how an attempt has ended."""

    delivery: Delivery
    outcome: ReportedOutcome
    early_messages: int = 0
    """How many of the next jobs in its FIFO should get their messages before their turn (rule J30)."""


# --- about what legacy SDKs have stored ---------------------------------------------------------------


class Import(_Command, frozen=True):
    """Add entries of a legacy SDK's history. After a command with `is_last`, nobody reads that history
    again.
    """

    entries: tuple[Entry, ...]
    is_last: bool = False
    call: TaskCall | None = None
    generation: int = 0
    """The generation of the legacy history. Its entries do not count after a later retry from a step."""
    dropped: tuple[str, ...] = ()
    """With the entry of a retry from a step: the steps that it drops."""


class Wake(_Command, frozen=True):
    """Give a job its next pass, or start a continuation whose batch a legacy SDK has counted."""

    ends_batch: bool = False
    """Whether the job is such a continuation."""
    checks: bool = False
    """With `ends_batch`: do not start the continuation, but count its members from now on."""


# --- between owners -------------------------------------------------------------------------------------


class _KeyCommand(_Command, frozen=True):
    unique: str

    @property
    def key(self) -> str:
        return UNIQUE + self.unique


class Take(_KeyCommand, frozen=True):
    """Give a unique key to a job, if it is free or has the grant `replaces`."""

    replaces: str = ""
    only_looks: bool = False
    """Whether only to ask if the key is free, as for the key under an earlier name of the task."""
    debounced_ms: int | None = None
    """When the call was made, if it is debounced."""
    is_edit: bool = False
    unless_freed_after_ms: int | None = None
    """For a run that skips an overlap: when it was due. It gets no key that was freed after that time."""
    follows: str = ""
    """The job that has the key, if it is undoing its steps."""


class Free(_KeyCommand, frozen=True):
    """Free a unique key, if it still has this grant."""

    grant: str
    freed_ms: int
    debounced_ms: int | None = None
    """When the job's latest call was made, if it is debounced."""


class _FifoCommand(_Command, frozen=True):
    fifo: str = field(name="line")
    ticket: str

    @property
    def key(self) -> str:
        return FIFO + self.fifo


class Join(_FifoCommand, frozen=True):
    """Add a job's ticket at the end of a FIFO. `revision` is that of the ticket."""

    revision: int = 0
    after: str = ""
    """A ticket that the FIFO must already have. Otherwise nothing changes, and the answer is Unknown."""


class Leave(_FifoCommand, frozen=True):
    """Take a job's ticket out of a FIFO."""


class Reclaim(_FifoCommand, frozen=True):
    """Wait until the FIFO to which a job has lent the turn of this ticket is empty."""


class Turn(_Command, frozen=True):
    """Tell a job that this ticket is the first of its FIFO, and whether that FIFO is paused."""

    ticket: str
    revision: int = 0
    is_paused: bool = False


class Offer(_Command, frozen=True):
    """Ask the job that has a unique key whether it stands for a call. Only a debounced call is given as
    `call`.
    """

    unique: str
    request: Request
    call: TaskCall | None = None
    seen: str = ""
    """The stamp that the holder had when the applicant's owner asked the queue about the holder's message."""


class OpenClaim(_Command, frozen=True):
    """Give a job its status, if a legacy SDK has so far written only its unique key."""

    call: TaskCall


class Watch(_Command, frozen=True):
    """Make sure that a job tells a watcher of its end."""

    watcher: Watcher
    enqueued_ms: int


class MemberEnded(_Command, frozen=True):
    """Count the job `ended`. For a parent, `entry` has its result or its failure."""

    watcher: Watcher
    ended: str
    entry: Entry | None = None


Reading: TypeAlias = ReadSteps | Peek | ReadMembers | Recall | CountJobs | ListJobs | ListPaused | Flush
OfCaller: TypeAlias = (
    Enqueue | Hold | Signal | Message | Cancel | Withdrawn | Retry | Report | Keep | SetPaused | Skip
)
OfWorker: TypeAlias = Declare | Begin | Store | Emit | Suspend | Continue | Finish | HandOver
Erasing: TypeAlias = Erase | Rewrite
OfClient: TypeAlias = Reading | OfCaller | Erasing | OfWorker | Import | Wake
Command: TypeAlias = (
    OfClient | Take | Free | Offer | OpenClaim | Watch | MemberEnded | Join | Leave | Reclaim | Turn
)


# --- answers --------------------------------------------------------------------------------------------


class _Answer(Struct, frozen=True, omit_defaults=True, tag_field="answer", tag=str.lower):
    pass


class Done(_Answer, frozen=True):
    """There is nothing more to say."""


class Later(_Answer, frozen=True):
    """The answer depends on something that the owner is still doing."""

    is_reading: bool = False
    """Whether the command has done a step of that work itself, and is to be decided again at once."""


class Unknown(_Answer, frozen=True):
    """The owner lacks a job's record, or a ticket, that the command depends on."""


class Unconverted(_Answer, frozen=True):
    """The steps that a legacy SDK has stored have to be imported first."""


class Overtaken(_Answer, frozen=True):
    """A later delivery has begun, or this one may no longer change the job."""


class Refused(_Answer, frozen=True):
    """An error for the caller."""

    code: str
    facts: dict[str, Any]
    message: str

    @classmethod
    def of(cls, error: MillpondError) -> Refused:
        facts = {name: value for name, value in error.facts().items() if name != "outcome"}
        return cls(error.code, facts, str(error))

    @property
    def error(self) -> MillpondError:
        return ERRORS[ErrorCode(self.code)](**self.facts)


class Accepted(_Answer, frozen=True):
    """This job stands for the call."""

    job: str
    is_new: bool = False
    mismatch: str = ""
    """Why the job with the call's id will not do the call's work; see `identity.mismatch_of`."""


class Described(_Answer, frozen=True):
    """The job's status, without its arguments and its result."""

    status: Status
    unread: dict[str, int] | None = None
    """For a worker whose job is done or cancelled: how many messages are unread in each channel."""


class Signalled(_Answer, frozen=True):
    """The signal is stored. It does not count if a wait has accepted an earlier one with another value."""

    counts: bool


class Page(_Answer, frozen=True):
    """Some chunks of a history, in `slots`. The whole history has `length` of them."""

    now_ms: int
    slots: tuple[Raw, ...] = ()
    length: int = 0
    wakes: int = 0
    """How many signals, messages, completed groups and graceful cancellations the job has got. A pass that
    has seen fewer has missed one of them.
    """
    advanced_at: int = 0
    """The attempt that has stored the latest result."""
    is_overfull: bool = False
    has_legacy_steps: bool = field(default=False, name="has_released_steps")
    signals: int = 0
    unread: int = 0
    """How many messages wait in the job's channels."""
    retries: int = 0
    """How often the job was retried by hand."""
    is_undoing: bool = False
    """Whether the job is cancelled, and runs only to undo its steps."""
    has_output: bool = False
    unread_channels: dict[str, int] = {}
    """`unread` by channel. Only the answer to `ReadSteps` has it."""


class Peeked(_Answer, frozen=True):
    """The next message of a channel at the owner's time `now_ms`, as an entry with its number as `index`."""

    now_ms: int
    message: Entry | None = None


class Delivered(_Answer, frozen=True):
    """The message is stored. It is not new if an earlier call had its idempotency key."""

    is_new: bool


class Admitted(_Answer, frozen=True):
    """The delivery is to run. `status` is None if the job has no record."""

    status: Status | None
    page: Page


class Members(_Answer, frozen=True):
    """The finished members of a batch."""

    count: int
    ids: tuple[str, ...] = ()


class Counted(_Answer, frozen=True):
    """The number of jobs in each state that has some."""

    counts: dict[State, int]


class Listing(_Answer, frozen=True):
    """Some jobs, the newest first. `has_more` can be true although they are fewer than the limit."""

    jobs: tuple[Position, ...]
    has_more: bool


class Taken(_Answer, frozen=True):
    """The job has the unique key now. After `only_looks`, it could have the key, and there is no grant."""

    grant: str = ""
    follows: str = ""
    """An earlier job with the key that may still be undoing its steps."""


class Occupied(_Answer, frozen=True):
    """The unique key names another job."""

    job: str
    grant: str
    claim: TaskCall | None = None
    """The job's message, if a legacy SDK has taken the key. The job may have no status yet."""


class Unchecked(_Answer, frozen=True):
    """The holder of a key has this message, which may have been purged. The applicant's owner has to ask the
    queue, and then send its `Offer` again.
    """

    message: MessageName
    stamp: str
    may_be_scheduled: bool = False


class Vacated(_Answer, frozen=True):
    """The job does not need its unique key or its ticket any more, since this time."""

    at_ms: int = 0
    is_undoing: bool = False
    """Whether the job still undoes its steps, so that the next job with its key has to wait."""


class Halted(_Answer, frozen=True):
    """The job has failed, and keeps its ticket. `label` is its `pause_label`."""

    label: str


class PausedFifos(_Answer, frozen=True, tag="pausedlines"):
    """The names of some paused FIFOs."""

    fifos: tuple[str, ...] = field(name="lines")
    has_more: bool


class Watched(_Answer, frozen=True):
    """The job will tell its watcher of its end. If it has `ended`, it is about to."""

    state: Literal["unfinished", "ended"]


Answer: TypeAlias = (
    Done
    | Later
    | Unknown
    | Unconverted
    | Overtaken
    | Refused
    | Accepted
    | Described
    | Signalled
    | Page
    | Peeked
    | Delivered
    | Admitted
    | Members
    | Counted
    | Listing
    | Taken
    | Occupied
    | Unchecked
    | Vacated
    | Watched
    | Halted
    | PausedFifos
)

decode_command: Final[Callable[[bytes], Command]] = json.Decoder(Command).decode
decode_client_command: Final[Callable[[bytes], OfClient]] = json.Decoder(OfClient).decode
decode_answer: Final[Callable[[bytes], Answer]] = json.Decoder(Answer).decode
"""All three raise ValueError."""
