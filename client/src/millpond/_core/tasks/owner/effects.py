"""What an owner has to do outside its partition. It follows from a job's status alone (rule J2).

So a status and its outgoing messages are one record. An effect stays until its outcome has changed the
status, and the next leader derives the same effects.

`records.save` asks for the effects to mark a record as due, and `machine` to hand them out. `performing` does
them.
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

from msgspec import Raw, Struct, json

from millpond._core.tasks.call import TaskCall, encode, message_of
from millpond._core.tasks.history import Entry, Raised
from millpond._core.tasks.ids import id_of_member
from millpond._core.tasks.owner.change import Change
from millpond._core.tasks.owner.commands import Cancel, Command, Enqueue, Free, MemberEnded, Offer, Take
from millpond._core.tasks.ownership import Application, MessageName, Owned, Request, Watcher
from millpond._core.tasks.port import Outgoing
from millpond._core.tasks.status import Status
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


_decode_edit: Final = json.Decoder(Edit).decode


def edit_key(job: str) -> str:
    """Return the key of the edit that waits for a job."""
    return f"next:{job}"


def edit_of(change: Change, job: str) -> Edit:
    """Read the edit of a job whose status says that it has one."""
    return _decode_edit(change.value(edit_key(job)) or b"")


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
    if (owned := status.owned) is None:
        return effects, due_ms

    effects += owed_effects(status, owned)
    if not status.is_final:
        if owned.is_doubted and status.has_message:
            effects.append(Find(message_name(status), status.stamp))
        return effects, min(due_ms, timer_of(status, owned))
    if owned.edit_ms is not None and not effects:
        edit = edit_of(change, status.call.id)
        due_ms = (status.finished_ms or 0) + EDIT_PAUSE_MS * (edit.call.id == status.call.id)
        if due_ms <= change.now_ms or edit.call.id != status.call.id:
            effects.append(Send((Enqueue(edit.call.id, edit.call, edit.request),)))
    return effects, due_ms


def timer_of(status: Status, owned: Owned) -> int:
    """Return when an unfinished job wakes or expires, or NEVER_MS."""
    if owned.stage == "asleep" and owned.wake_ms is not None:
        return owned.wake_ms
    can_expire = status.has_owned_message and status.phase == "open" and not status.has_begun
    return status.call.expires_ms or NEVER_MS if can_expire else NEVER_MS


def owed_effects(status: Status, owned: Owned) -> list[Effect]:
    """Return the effects that have to happen before another job may replace this record."""
    call = status.call
    effects: list[Effect] = [Discard(message) for message in owned.stale]
    if owned.application is not None:
        effects.append(Send((_next_question(call, owned.application),)))
    elif owned.stage == "posting":
        message = Outgoing(call.lane, owned.token, message_of(call, owned.token), call.priority)
        effects.append(
            Produce(message, passes_depth=not owned.is_refusable, trace=owned.trace, baggage=owned.baggage)
        )
    if owned.uncancelled:
        children = owned.uncancelled[0]
        indexes = range(children.start, min(children.size, children.start + CANCELLED_TOGETHER))
        ids = [id_of_member(children.batch, at) for at in indexes]
        effects.append(Send(tuple(Cancel(job, is_child=True, round=children.round) for job in ids)))
    if status.is_final:
        if owned.grant and owned.application is None:
            debounced_ms = call.enqueued_ms if call.is_debounced else None
            freeing = Free(call.id, call.key, owned.grant, status.finished_ms or 0, debounced_ms)
            effects.append(Send((freeing,)))
        effects += [Send((_end_for(status, it),)) for it in owned.watchers if counts_for(status, it)]
    return effects


def counts_for(status: Status, watcher: Watcher) -> bool:
    """Whether a job has ended in a way that its watcher counts."""
    return status.phase == "done" or (status.is_final and watcher.member.collects)


def _next_question(call: TaskCall, application: Application) -> Command:
    """Return the command that takes an application for a unique key one step further (rule J5)."""
    request = application.request
    is_new = application.purpose == "enqueue"
    key = application.former_keys[0] if application.former_keys else call.key
    is_debounced = is_new and call.is_debounced
    if application.holder:
        return Offer(application.holder, key, request, call if is_debounced else None)
    if application.former_keys:
        return Take(call.id, key, only_looks=True)
    return Take(
        call.id,
        key,
        application.grant,
        debounced_ms=call.enqueued_ms if is_debounced else None,
        is_edit=request.is_edit,
        unless_freed_after_ms=call.due_ms or 0 if request.skips_overlap else None,
    )


def _end_for(status: Status, watcher: Watcher) -> MemberEnded:
    """Return the command that tells a watcher of a job's end. A parent also gets the result or
    the failure.
    """
    call = status.call
    if not watcher.step:
        return MemberEnded(watcher.job, watcher, call.id)
    value = status.result
    error = None
    if status.phase != "done":
        facts = Raw(encode({"id": call.id, "task": call.task, "state": status.phase}))
        last = status.errors[-1] if status.phase == "failed" and status.errors else None
        described = ("", "", "") if last is None else (last.type, last.message, last.traceback)
        error = Raised(*described, attributes=facts)
    at_ms = status.finished_ms or 0
    index = watcher.member.index
    entry = Entry(watcher.step, "child", at_ms, "jobs", value=value, error=error, index=index, task=call.task)
    return MemberEnded(watcher.job, watcher, call.id, entry)
