"""What an owner has to do outside its partition. It follows from a job's status alone (rule J2).

So a status and its outgoing messages are one record. An effect stays until its outcome has changed the
status, and the next leader derives the same effects.

`records.save` asks for the effects to mark a record as due, and `machine` to hand them out. `performing` does
them.
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

from msgspec import Raw, Struct, json

from millpond._jobs.backend_types import Outgoing
from millpond._jobs.call import TaskCall, encode, lent_fifo, message_of
from millpond._jobs.history import Entry, Raised
from millpond._jobs.ids import id_of_member
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import (
    Cancel,
    Command,
    Enqueue,
    Free,
    Join,
    Leave,
    MemberEnded,
    Offer,
    Reclaim,
    Take,
    Wake,
)
from millpond._jobs.ownership import Application, MessageName, Owned, Request, Ticket, Watcher
from millpond._jobs.status import Status
from millpond.wire.jobs import NEVER_MS

CANCELLED_TOGETHER: Final = 100
"""How many children are cancelled in one effect."""
EDIT_PAUSE_MS: Final = 1000
"""How long an ended job stays before a debounced call with its id replaces it, so that its result is seen."""


class Produce(NamedTuple):
    """Append a message to its queue."""

    message: Outgoing
    passes_depth: bool
    trace: tuple[str, str] | None
    baggage: str


class Withdraw(NamedTuple):
    """Cancel the message of a job that is being cancelled, and stop its handler."""

    message: MessageName
    stamp: str
    """The job's stamp when the effect was derived. It shows whether the queue's answer is outdated."""


class Discard(NamedTuple):
    """Take a message that no longer counts out of its queue, or out of the dead letters."""

    message: MessageName


class Find(NamedTuple):
    """Ask where a job's message is."""

    message: MessageName
    stamp: str


class Send(NamedTuple):
    """Send commands to other owners. The outcome is the answer to the last one, once all are decided."""

    commands: tuple[Command, ...]
    was_sent: bool = False
    """For a check of a member: whether its caller had enqueued the member when the check began."""


Effect: TypeAlias = Produce | Withdraw | Discard | Find | Send


class Edit(Struct, frozen=True):
    """A debounced call that waits for the end of a job."""

    call: TaskCall
    request: Request


decode_edit: Final = json.Decoder(Edit).decode


def edit_key(job: str) -> str:
    """Return the key of the edit that waits for a job."""
    return f"next:{job}"


def edit_of(change: Change, job: str) -> Edit:
    """Read the edit of a job whose status says that it has one."""
    return decode_edit(change.value(edit_key(job)) or b"")


def message_name(status: Status) -> MessageName:
    """Name the current message of a job."""
    call = status.call
    place = "" if status.owned is None else status.owned.place
    return MessageName(call.lane, call.message_key, call.priority, place)


def effects_of(change: Change, status: Status) -> tuple[list[Effect], int]:
    """Return what is to be done for a job now, and the time at which its record is due for something else."""
    effects: list[Effect] = []
    due_ms = NEVER_MS
    if status.withdraw_ms is not None and not status.is_final:
        due_ms = status.withdraw_ms
        if due_ms <= change.now_ms:
            effects.append(Withdraw(message_name(status), status.stamp))
    owned = status.owned
    if owned is None:
        return effects, due_ms

    effects += owed_effects(status, owned)
    if not status.is_final:
        return effects, min(due_ms, timer_of(status, owned))
    # The edit comes last: it needs the unique key that the other effects free, or replaces this record.
    if status.has_waiting_edit and not effects:
        edit = edit_of(change, status.call.id)
        replaces_record = edit.call.id == status.call.id
        due_ms = status.finished_ms or 0
        if replaces_record:
            due_ms += EDIT_PAUSE_MS
        if due_ms <= change.now_ms or not replaces_record:
            effects.append(Send((Enqueue(edit.call.id, edit.call, edit.request),)))
    return effects, due_ms


def timer_of(status: Status, owned: Owned) -> int:
    """Return when an unfinished job wakes or expires, or NEVER_MS."""
    if owned.stage == "asleep" and owned.wake_ms is not None:
        return owned.wake_ms
    if status.has_unbegun_owned_message or status.awaited_fifo:
        return status.call.expires_ms or NEVER_MS
    return NEVER_MS


def owed_effects(status: Status, owned: Owned) -> list[Effect]:
    """Return the effects that have to happen before another job may replace this record."""
    call = status.call
    effects: list[Effect] = [*map(Discard, owned.stale)] if owned.stale else []
    if owned.application is not None:
        effects.append(Send((next_question(call, owned.application),)))
    elif owned.stage == "posting" or (status.has_early_message and not owned.place):
        message = Outgoing(call.lane, owned.token, message_of(call, owned.token), call.priority)
        effects.append(
            Produce(message, passes_depth=not owned.is_refusable, trace=owned.trace, baggage=owned.baggage)
        )
    if owned.ticket is not None and owned.ticket.state == "joining":
        # A child's new run may close a cycle, which only a pass of its parent finds (rule J23).
        may_close_cycle = call.is_resumed and call.lenders
        wakes = [Wake(watcher.job) for watcher in owned.watchers if watcher.step and may_close_cycle]
        effects.append(Send((*joining(call, owned.ticket).commands, *wakes)))
    for ticket in owned.spent_tickets:
        command: Command = Leave(call.id, ticket.fifo, ticket.id)
        if ticket.state == "lent":
            command = Reclaim(call.id, lent_fifo(ticket.fifo, call.id), ticket.id)
        effects.append(Send((command,)))
    if owned.uncancelled:
        children = owned.uncancelled[0]
        indexes = range(children.start, min(children.size, children.start + CANCELLED_TOGETHER))
        ids = [id_of_member(children.batch, at) for at in indexes]
        effects.append(Send(tuple(Cancel(job, is_child=True, round=children.round) for job in ids)))
    if status.is_final:
        if owned.grant and owned.application is None:
            debounced_ms = call.enqueued_ms if call.is_debounced else None
            free = Free(call.id, call.key, owned.grant, status.finished_ms or 0, debounced_ms)
            effects.append(Send((free,)))
        if owned.watchers:
            effects += [
                Send((_end_for(status, watcher),))
                for watcher in owned.watchers
                if counts_for(status, watcher)
            ]
    return effects


def joining(call: TaskCall, ticket: Ticket) -> Send:
    """Return the effect that makes sure that a job's FIFO has its ticket."""
    after = ticket.after[1] if ticket.after and ticket.state == "joining" else ""
    return Send((Join(call.id, ticket.fifo, ticket.id, ticket.revision, after),))


def counts_for(status: Status, watcher: Watcher) -> bool:
    """Whether a job has ended in a way that its watcher counts."""
    if watcher.member.collects:
        return status.is_final
    return status.phase == "done"


def next_question(call: TaskCall, application: Application) -> Command:
    """Return the command that takes an application for a unique key one step further (rule J5)."""
    request = application.request
    key = call.key
    if application.former_keys:
        key = application.former_keys[0]
    is_debounced = application.purpose == "enqueue" and call.is_debounced  # a retry replaces no other job
    if application.holder:
        debounced_call = call if is_debounced else None
        return Offer(application.holder, key, request, debounced_call)
    if application.former_keys:
        return Take(call.id, key, only_looks=True)

    due_ms = None
    if request.skips_overlap:
        due_ms = call.due_ms or 0
    return Take(
        call.id,
        key,
        application.grant,
        debounced_ms=call.enqueued_ms if is_debounced else None,
        is_edit=request.is_edit,
        unless_freed_after_ms=due_ms,
        follows=call.follows,
    )


def _end_for(status: Status, watcher: Watcher) -> MemberEnded:
    """Return the command that tells a watcher of a job's end. A parent also gets the result or
    the failure.
    """
    call = status.call
    if not watcher.step:
        return MemberEnded(watcher.job, watcher, call.id)
    entry = Entry(
        watcher.step,
        "child",
        status.finished_ms or 0,
        "jobs",
        value=status.result,
        shape=status.shape,
        error=_error_for_parent(status),
        index=watcher.member.index,
        task=call.task,
    )
    return MemberEnded(watcher.job, watcher, call.id, entry)


def _error_for_parent(child: Status) -> Raised | None:
    """Return why an ended child has no result. The error has no type unless an error has ended it."""
    if child.phase == "done":
        return None
    facts = Raw(encode({"id": child.call.id, "task": child.call.task, "state": child.phase}))
    last = child.fatal_error
    if last is None:
        return Raised("", "", "", attributes=facts)
    return Raised(last.type, last.message, last.traceback, attributes=facts)
