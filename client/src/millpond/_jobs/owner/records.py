"""Reads and writes the record of a job, and makes the transitions that several commands share.

Only `save` writes a status, and it derives the record's mark from that status, so the two cannot disagree. A
transition returns a new status, which its caller has to save.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall, encode, lent_fifo
from millpond._jobs.history import run_of
from millpond._jobs.owner.change import Change, Write
from millpond._jobs.owner.commands import Described
from millpond._jobs.owner.effects import effects_of, message_name, owed_effects
from millpond._jobs.ownership import Owned, Ticket, Watcher
from millpond._jobs.status import JOB, STATUS_BYTES_MAX, Status, decode_status, kept_ms, put_of
from millpond.wire.jobs import FIFO, NEVER_MS, NO_MESSAGE, Mark

HEAD: Final = "steps:"
"""The prefix of the keys of the heads of histories."""
LEGACY_GRANT: Final = "released"
"""Stands for the grant of a job that took its unique key with a legacy SDK."""
WATCHERS_MAX: Final = 100
"""How many watchers an unfinished job stores. Further ones learn of its end by their checks (rule J6)."""


def load(change: Change, job: str) -> Status | None:
    """Return a job's status, or None if it has no record. Raises Cold and ValueError.

    Any client can write an unprotected record, so the owner's part of such a record is left out, unless the
    job is closed and nothing can follow from it.
    """
    key = JOB + job
    if key in change.written:
        return change.written[key].status or _read_status(change, job)
    if key not in change.loaded:
        change.loaded[key] = _read_status(change, job)
    return change.loaded[key]


def _read_status(change: Change, job: str) -> Status | None:
    record = change.read(JOB + job)
    if record is None:
        return None
    status = decode_status(record.value)
    if status.call.id != job:
        raise ValueError(f"the record of job {job} is that of {status.call.id}")
    if record.is_protected or status.owned is None:
        return status
    if is_closed(status):
        return status
    return replace(status, owned=None)


def is_closed(status: Status) -> bool:
    """Whether a job is done, and nothing more follows from that. Its record needs no protection."""
    if status.phase != "done" or status.has_waiting_edit:
        return False
    return not owed_effects(status, owned_of(status))


def save(change: Change, status: Status) -> Status:
    """Write a status with its mark, and return the status as it is stored. The record does not expire while
    the owner still has something to do for it, or while the job keeps its place in a FIFO.
    """
    if status.has_history_inside and change.has(HEAD + run_of(status.call)):  # it is a key of its own again
        status = with_owned(status, journal=NULL)
    if status.owned is not None and status.may_still_run:
        # While a job is unfinished, this field is the latest time at which its record was written. It shows
        # that a wait began while a clock was ahead (rule S5).
        status = replace(status, finished_ms=max(change.now_ms, status.finished_ms or 0))
    effects, due_ms = effects_of(change, status)
    if effects:
        due_ms = 0
    value = encode(status)
    stored = status
    if len(value) > STATUS_BYTES_MAX:  # it may lose some of its parts
        value = put_of(status, 0, change.now_ms).value or b""
        stored = decode_status(value)
        effects, _ = effects_of(change, stored)
    ttl_ms = kept_ms(status, change.now_ms) if due_ms == NEVER_MS and not status.keeps_place else None
    change.add(Write(JOB + status.call.id, value, ttl_ms, _mark_of(change, status, due_ms), stored, effects))
    return status


def _mark_of(change: Change, status: Status, due_ms: int) -> Mark | None:
    """Return the mark of a record. None: the owner has nothing more to do with it, and clients
    may write it.
    """
    owned = status.owned
    if owned is None:  # a plain job is due only while its message is to be withdrawn
        if due_ms == NEVER_MS:
            return None
        return Mark(is_protected=False, due_ms=due_ms)
    if status.phase == "done" and due_ms == NEVER_MS:  # it is closed, since it has no effects and no edit
        return None
    waits_for_other_jobs = owned.stage == "asleep" and owned.has_groups
    fifo = owned.ticket.fifo if owned.ticket is not None and owned.ticket.state != "first" else ""
    waits_for_other_owner = bool(fifo) and not change.partition.is_local(FIFO + fifo)
    depends_on_others = owned.stage == "sent" or waits_for_other_jobs or waits_for_other_owner
    is_checked = waits_for_other_owner if status.is_final else depends_on_others
    return Mark(True, is_checked, due_ms, status.is_tentative)


def described(status: Status) -> Described:
    """Return the answer that describes a job."""
    return Described(without_values(status))


def without_values(status: Status) -> Status:
    """Leave out the arguments, the result, the history and the output. They may be large, and the sender of
    a command has them already or does not need them.
    """
    if status.has_history_inside or status.output is not None:
        status = with_owned(status, journal=NULL, output=None)
    return replace(status, call=replace(status.call, arguments=NULL, shape=NULL), result=NULL, shape=NULL)


def owned_of(status: Status) -> Owned:
    """Return the owner's part of a status. For a job without an owner, return the part that it would get
    (rule J9).
    """
    if status.owned is not None:
        return status.owned
    call = status.call
    return Owned(
        "asleep" if status.phase == "held" else "sent",
        grant=LEGACY_GRANT if call.key else "",
        awaits_batch=call.is_continuation and not call.token,
        has_legacy_steps=status.has_steps,
    )


def with_owned(status: Status, **changes: Any) -> Status:
    """Change the owner's part of a status. A job without an owner gets one."""
    return replace(status, owned=replace(status.owned or owned_of(status), **changes))


def with_watcher(status: Status, watcher: Watcher) -> Status:
    """Make a job tell a watcher of its end. If the job has too many watchers, it stays as it is, and the
    watcher's checks find out about the end (rule J6).
    """
    watchers = owned_of(status).watchers
    is_full = len(watchers) >= WATCHERS_MAX and not status.is_final
    if watcher in watchers or is_full:
        return status
    is_adopted = status.is_adopted or status.call.member != watcher.member
    return replace(with_owned(status, watchers=(*watchers, watcher)), is_adopted=is_adopted)


def without_watcher(status: Status, watcher: Watcher) -> Status:
    """Note that a watcher has learned of a job's end."""
    return with_owned(
        status, watchers=tuple(other for other in owned_of(status).watchers if other != watcher)
    )


def without_message(status: Status, call: TaskCall, *, discards: bool) -> Status:
    """Give a job this call, and let its current message count no longer. `discards`: the owner also has to
    take that message out of its queue, because no worker is about to settle it.
    """
    if discards:
        status = without_pending_message(status)
    stale = owned_of(status).stale
    if discards and status.has_message:
        stale = (*stale, message_name(status))
    status = with_owned(status, stage="asleep", wake_ms=None, token="", place="", stale=stale)
    call = replace(call, token=NO_MESSAGE, claim=None)
    return replace(status, call=call, phase="held", holder=None, has_begun=False)


def without_pending_message(status: Status) -> Status:
    """Make the owner discard a message that the job's call does not name yet, but its queue may have."""
    owned = owned_of(status)
    if not owned.token or status.has_message:
        return status
    message = message_name(replace(status, call=replace(status.call, token=owned.token)))
    return with_owned(status, token="", place="", stale=(*owned.stale, message))


def to_be_produced(change: Change, status: Status) -> Status:
    """Give a new token to a job that has no message. The owner produces a message with that key after the
    commit. A job with an order first waits for its turn (rule J21).
    """
    if lacks_turn(change, status):
        return _in_fifo(change, status)
    token = change.new_id()
    change.tokens[JOB + status.call.id] = token
    return with_owned(status, stage="posting", token=token, wake_ms=None)


def fifo_of(status: Status) -> str:
    """Name the FIFO of a job with an order. While a job with the same value waits for this one, it has lent
    its turn to a FIFO of its descendants.
    """
    ticket = owned_of(status).ticket
    if ticket is not None and ticket.is_kept:  # even if its parent no longer waits for it
        return ticket.fifo
    call = status.call
    lender = call.lenders.get(call.order)
    watchers = owned_of(status).watchers
    if lender is not None and any(it.step and lender not in it.ended_lenders for it in watchers):
        return lent_fifo(call.order, lender)
    return call.order


def lacks_turn(change: Change, status: Status) -> bool:
    """Whether a job must not run yet because of its order."""
    if not status.call.order or status.is_final:
        return False
    ticket = owned_of(status).ticket
    if ticket is None or ticket.fifo != fifo_of(status):
        return True
    return ticket.state != "first" or ticket.is_paused or ticket.home != change.partition.home


def _in_fifo(change: Change, status: Status) -> Status:
    """Let a job without a message join its FIFO. If it has a ticket for that FIFO, it keeps its place."""
    fifo = fifo_of(status)
    ticket = owned_of(status).ticket
    if ticket is None or ticket.fifo != fifo:
        status = without_ticket(status)
        ticket = Ticket(fifo, change.new_id())
    return with_owned(status, stage="asleep", wake_ms=None, is_refusable=False, ticket=_rejoining(ticket))


def _rejoining(ticket: Ticket) -> Ticket:
    """Return a ticket for which the FIFO sends its `Turn` again. After a failure or a retry, the FIFO must
    ignore the job's earlier responses, so the ticket gets a new revision.
    """
    return replace(ticket, state="joining", home="", revision=ticket.revision + ticket.is_kept)


def with_ticket_after_end(status: Status) -> Status:
    """Let an ended job leave its FIFO, unless its failure pauses that FIFO (rule J28)."""
    ticket = owned_of(status).ticket
    has_failed = status.phase in ("failed", "expired") or status.fatal_error is not None
    if ticket is None or status.call.pause_label is None or not has_failed:
        return without_ticket(status)
    return with_owned(status, ticket=_rejoining(replace(ticket, is_kept=True)))


def without_ticket(status: Status) -> Status:
    """Let a job leave its FIFO, if it is in one."""
    owned = status.owned
    if owned is None or owned.ticket is None:
        return status
    spent = owned.ticket
    if status.has_steps:  # a paused or failed job may have had the turn, although it is not `first` now
        spent = replace(spent, state="lent")
    return with_owned(status, ticket=None, spent_tickets=(*owned.spent_tickets, spent))


def as_produced(change: Change, status: Status, place: str) -> Status:
    """Note that a job's message is in its queue."""
    status = with_owned(status, stage="sent", place=place, home=change.partition.home, is_refusable=False)
    call = replace(status.call, token=owned_of(status).token)
    if status.phase == "held":
        return replace(status, call=call, phase="open")
    return replace(status, call=call)


def planned(change: Change, status: Status, wake_ms: int | None) -> Status:
    """Let a job without a message sleep until `wake_ms`. If that is None or past, produce its message at
    once.
    """
    if wake_ms is not None and wake_ms > change.now_ms:
        return with_owned(status, stage="asleep", wake_ms=wake_ms, is_refusable=False)
    return to_be_produced(change, status)


def resumed(call: TaskCall, due_ms: int | None) -> TaskCall:
    """Return the call of a job's next pass."""
    planned_ms = call.first_due_ms
    call = replace(call, due_ms=due_ms, planned_ms=planned_ms, expires_ms=None, is_resumed=True)
    return replace(call, pause=None, waited_ms=None)


def woken(change: Change, status: Status) -> Status:
    """Give a job that waits in a step its next pass. Any other job stays as it is."""
    if not status.is_suspended:
        return status
    call = resumed(status.call, change.now_ms)
    return to_be_produced(change, without_message(status, call, discards=True))


def may_be_scheduled(status: Status) -> bool:
    """Whether a job's message may still be with the scheduler. Owners search only queues, so they would not
    find it there.
    """
    if status.has_owned_message or status.holder is not None:  # then the message has reached its queue
        return False
    return status.call.due_ms is not None


def is_restored(change: Change, status: Status) -> bool:
    """Whether a record comes from a backup. The topic of its queue may then be restored later (rule J7)."""
    return owned_of(status).home != change.partition.home
