"""What the owner of a job stores in its status, besides what callers see. `owner` has the rules."""

from __future__ import annotations

from typing import Literal, TypedDict

from msgspec import Raw, Struct

from millpond._core.tasks.call import NULL, Member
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


class Request(Struct, frozen=True, omit_defaults=True):
    """One call that wants a job to run, and its options."""

    id: str
    """It is the same when the command is sent again, and differs between calls."""
    sent_ms: int = 0
    """The caller's time. A delay lasts as long as the caller means it, whatever the clocks differ by."""
    is_named: bool = False
    """Whether the caller has chosen the job's id."""
    is_stored: bool = False
    """Whether the same call may come again from another process, and after later calls."""
    is_edit: bool = False
    """Whether it is a debounced call that has waited for the end of a job. A later call replaces it."""
    skips_overlap: bool = False
    """Whether to make no job if another one still had its key when it was due."""
    passes_depth: bool = False
    """Whether it continues accepted work, so that a full queue takes its message."""
    noted_ms: int = 0
    """How long to remember which other job stands for the call."""
    trace: tuple[str, str] | None = None
    """The values of the headers `traceparent` and `tracestate`."""
    baggage: str = ""
    """The value of the header `baggage`. It is a field of its own, since older versions take only a pair."""
    watcher: Watcher | None = None
    found: str = ""
    """The job that the same call has found when a released SDK sent it."""


class Application(Struct, frozen=True, omit_defaults=True):
    """How far a job has got with asking for its unique key (rule J5)."""

    purpose: Literal["enqueue", "retry", "redrive"]
    request: Request
    former_keys: tuple[str, ...] = ()
    """The keys under the task's earlier names that are still to be looked at."""
    holder: str = ""
    """The job that the key names. It is asked next whether it still needs the key."""
    grant: str = ""
    """The grant of that job. Without a `holder`, the job has let go, and this grant may be replaced."""


class MessageName(Struct, frozen=True, omit_defaults=True):
    """Names a message. `place` says where it was produced, if that is known, which makes a search cheaper."""

    lane: str
    key: str
    priority: Priority = "normal"
    place: str = ""


class Children(Struct, frozen=True, omit_defaults=True):
    """The children from the index `start` on, of the batch of one step."""

    batch: str
    start: int
    size: int
    round: int = 0


class Owned(Struct, frozen=True, omit_defaults=True):
    """The owner's part of a status. What the owner still has to send follows from it (rule J2)."""

    stage: Literal["applying", "asleep", "posting", "sent"] = "sent"
    """An unfinished job asks for its key, waits without a message, has a message that is still to be
    produced, or has one in its queue. "posting" is the stored name of the third stage.
    """
    request: str = ""
    """The id of the request that has made the job, or has last retried it."""
    token: str = ""
    """The key of the latest message that the owner has made. Each is produced at most once (rule J3)."""
    place: str = ""
    home: str = ""
    """Names the state topic in which the job was made, or has last had a message produced."""
    is_refusable: bool = False
    """Whether the caller still waits for the first message, and a refusal of that removes the job."""
    wake_ms: int | None = None
    trace: tuple[str, str] | None = None
    baggage: str = ""
    application: Application | None = None
    grant: str = ""
    """Names this job's hold on its unique key, until that is freed."""
    stale: tuple[MessageName, ...] = ()
    """Messages that no longer count, and are still to be taken out of their queue."""
    watchers: tuple[Watcher, ...] = ()
    awaits_batch: bool = False
    """Whether it is a continuation whose batch is not complete."""
    has_groups: bool = False
    """Whether the owner counts other jobs for it: children, or the members of its batch."""
    uncancelled: tuple[Children, ...] = ()
    edit_ms: int | None = None
    """When the debounced call was made that waits for this job's end."""
    successor: str = ""
    """The job that this call has got."""
    has_released_steps: bool = False
    """Whether a released SDK may have stored steps that are not imported yet (rule J9)."""
    is_doubted: bool = False
    """Whether a released reader has missed the job's message, so that the owner looks for it at once."""
    retries: int = 0
    """How often the job was retried by hand, or redriven."""
    round: int = 0
    """For a child: the latest round of its parent that has started or cancelled it."""
    is_graceful: bool = False
    """Whether a worker has begun the job, and its task has `graceful_cancel` (rule J13)."""
    undoing: Literal["", "asked", "resumed"] = ""
    """Such a job is `asked` to undo its steps while a pass may run. It is `resumed` once it has got a message
    for that purpose.
    """
    journal: Raw = NULL
    """The job's history, if that is small and the job sleeps or has ended. A history with a key of its own
    takes precedence (see `owner.steps`).
    """
