"""What the owner of a job stores in its status, besides what callers see.

These classes are stored as JSON, and some travel in commands. The `owner` package has the rules, and alone
writes `Owned`. Callers make a `Request` in `jobs`, and a `Watcher` in `jobs` and `children`.
"""

from __future__ import annotations

from typing import Literal, TypedDict

from msgspec import Raw, Struct, field

from millpond._jobs.call import NULL, Member
from millpond._jobs.output.stored import Output
from millpond.wire.companions import Priority
from millpond.wire.trace_context import TraceContext


class TraceFields(TypedDict, total=False):
    """A trace context, as requests and deliveries carry it to a job's owner."""

    trace: tuple[str, str]
    baggage: str


def trace_fields(context: TraceContext | None) -> TraceFields:
    """Return the arguments for a request or a delivery in this trace."""
    if context is None:
        return {}
    return {"trace": (bytes(context).decode(), context.state.decode()), "baggage": context.baggage.decode()}


class Watcher(Struct, frozen=True, omit_defaults=True):
    """A job that waits for the end of this one: its parent, or the continuation of its batch."""

    job: str
    member: Member
    step: str = ""
    """The name of the parent's step. It is empty for a continuation."""
    round: int = 0
    """The parent's number of retries when it started this step's children (rule J6)."""
    ended_lenders: tuple[str, ...] = ()
    """Ancestors that had ended when the parent called, and so had no turn to lend (rule J21)."""


class Request(Struct, frozen=True, omit_defaults=True):
    """One call that wants a job to run, and its options."""

    id: str
    """Names the call. It is the same when the command is sent again, and differs between calls."""
    sent_ms: int = 0
    """The caller's time when it sent the request. The owner measures a delay from it, so that the delay lasts
    as long as the caller means, whatever the two clocks differ by. 0: the due time holds as it is.
    """
    is_named: bool = False
    """Whether the caller has chosen the job's id."""
    is_stored: bool = False
    """Whether the same call may come again from another process, and after later calls."""
    is_edit: bool = False
    """Whether the call is a debounced one that has waited for the end of a job. A later call replaces it."""
    skips_overlap: bool = False
    """Whether to make no job if another job still had the unique key when this call was due."""
    passes_depth: bool = False
    """Whether the call continues accepted work, so that a full queue takes its message (rule J3)."""
    noted_ms: int = 0
    """How long to remember which other job stands for the call."""
    trace: tuple[str, str] | None = None
    """The values of the headers `traceparent` and `tracestate`."""
    baggage: str = ""
    """The value of the header `baggage`. It is a separate field, since `trace` is stored as a pair."""
    watcher: Watcher | None = None
    """The job that is to be told of this job's end."""
    after: tuple[str, str] | None = None
    """The ids of a job and of its request, if that job has to join its FIFO first (rule J21)."""
    found: str = ""
    """The job that already stands for this call, from a time when a legacy SDK sent the same call."""


class Application(Struct, frozen=True, omit_defaults=True):
    """How far a job has got with asking for its unique key (rule J5)."""

    purpose: Literal["enqueue", "retry", "redrive"]
    request: Request
    former_keys: tuple[str, ...] = ()
    """The keys under the task's earlier names that are still to be checked. They come before
    the job's own.
    """
    holder: str = ""
    """The job that the key names. The owner asks that job next whether it still needs the key."""
    grant: str = ""
    """The grant with which that job has the key. Without a `holder`, that job has let go, and the applicant
    may replace this grant.
    """


class MessageName(Struct, frozen=True, omit_defaults=True):
    """Names a message. `place` says where it was produced, if that is known, which makes a search cheaper."""

    lane: str
    key: str
    priority: Priority = "normal"
    place: str = ""


class Children(Struct, frozen=True, omit_defaults=True):
    """Some children of one step: the members of its `batch` from the index `start` up to `size`."""

    batch: str
    start: int
    size: int
    round: int = 0


class Ticket(Struct, frozen=True, omit_defaults=True):
    """A job's place in a FIFO (rule J21). The `id` is new each time that a job joins."""

    fifo: str = field(name="line")
    id: str
    state: Literal["joining", "waiting", "first", "lent"] = "joining"
    """A spent ticket is `lent` while descendants of its job may still be using its turn."""
    home: str = ""
    """The state topic in which the ticket became first. In a restored copy, the FIFO has to confirm that."""
    is_paused: bool = False
    """Whether the FIFO has said that it is paused, so that the job must not begin although it is first."""
    is_kept: bool = False
    """Whether the job has kept this ticket through a failure (rule J28)."""
    revision: int = 0
    """The highest `Fifo.revision` that the job has received or requested. It ignores an older `Turn`."""
    after: tuple[str, str] | None = None
    """While it is joining: a job of the same owner that has to join first, and that job's ticket."""


class Owned(Struct, frozen=True, omit_defaults=True):
    """The owner's part of a status. What the owner still has to send follows from it (rule J2)."""

    stage: Literal["applying", "asleep", "posting", "sent"] = "sent"
    """What an unfinished job is doing (rule J1).

    - `applying`: it asks for its unique key.
    - `asleep`: it waits without a message, or with an early one that does not count yet (rule J30).
    - `posting`: its message is still to be produced.
    - `sent`: its message is in its queue.
    """
    request: str = ""
    """The id of the request that has made the job, or has last retried it."""
    token: str = ""
    """The key of the latest message that the owner has made. Each is produced at most once (rule J3)."""
    place: str = ""
    """Where that message was produced, as in `MessageName`."""
    home: str = ""
    """Names the state topic in which the job was made, or has last had a message produced. A record whose
    `home` is another topic comes from a backup (rule J7).
    """
    is_refusable: bool = False
    """Whether the queue may still reject the first message, which removes the job. Its caller waits."""
    wake_ms: int | None = None
    """When a job that is asleep gets its message. None: only when something wakes it."""
    trace: tuple[str, str] | None = None
    baggage: str = ""
    application: Application | None = None
    grant: str = ""
    """Names this job's hold on its unique key, until that is freed."""
    ticket: Ticket | None = None
    """An ended job has one only if it `is_kept`. Unless it is first, an unfinished job is asleep, and has no
    `wake_ms` but that at which its early message is given up.
    """
    spent_tickets: tuple[Ticket, ...] = ()
    """Tickets that the job has given up, and that are still to be taken out of their FIFOs."""
    stale: tuple[MessageName, ...] = ()
    """Messages that no longer count, and are still to be taken out of their queue."""
    watchers: tuple[Watcher, ...] = ()
    awaits_batch: bool = False
    """Whether the job is a continuation whose batch is not complete."""
    has_groups: bool = False
    """Whether the owner counts other jobs for this one: children, or the members of its batch."""
    uncancelled: tuple[Children, ...] = ()
    """The children that the owner still has to cancel."""
    edit_ms: int | None = None
    """If a debounced call waits for this job's end: when that call was made."""
    successor: str = ""
    """The job that the waiting debounced call has got after this job's end."""
    has_legacy_steps: bool = field(default=False, name="has_released_steps")
    """Whether a legacy SDK may have stored steps that are not imported yet (rule J9)."""
    retries: int = 0
    """How often the job was retried by hand, or redriven."""
    round: int = 0
    """For a child: the latest round of its parent that has started or cancelled it."""
    is_graceful: bool = False
    """Whether a worker has begun the job, and its task has `graceful_cancel` (rule J13)."""
    notes_renames: bool = False
    """Whether a pass has run steps under rule J25. Records from before feature level 28 lack it."""
    undoing: Literal["", "asked", "resumed"] = ""
    """How far a graceful cancellation has got. The job is `asked` to undo its steps while a pass may still
    run. It is `resumed` once it has got a message for that purpose.
    """
    journal: Raw = NULL
    """The job's history, if that is small and the job sleeps or has ended. A history with a key of its own
    takes precedence (see `owner.steps`).
    """
    output: Output | None = None
    """What the job has emitted: all of it, or its name and perhaps its first lines (rule J15)."""
