"""The end of a job, and what follows from it. Besides an attempt's outcome, that can be a cancellation, or
the news that the job's message is gone.

Whatever ends a job calls `end`. `machine` calls the handlers here, and the other handlers call `end`.
"""

from __future__ import annotations

from itertools import count
from typing import Final

from msgspec import json
from msgspec.structs import replace

from millpond._jobs.backend_types import Found
from millpond._jobs.call import encode
from millpond._jobs.ids import GRACEFUL
from millpond._jobs.owner import output
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import (
    Answer,
    Cancel,
    Declare,
    Done,
    Later,
    Report,
    Sighting,
    Unconverted,
    Unknown,
    Withdrawn,
)
from millpond._jobs.owner.effects import edit_key, message_name
from millpond._jobs.owner.records import (
    described,
    is_restored,
    lacks_turn,
    load,
    owned_of,
    resumed,
    save,
    to_be_produced,
    with_owned,
    with_ticket_after_end,
    without_message,
    without_pending_message,
    woken,
)
from millpond._jobs.owner.steps import Steps, may_have_history
from millpond._jobs.ownership import Children, Watcher
from millpond._jobs.status import (
    DEADLOCK,
    FAILED_MS,
    Failure,
    Status,
    cancelled,
    concluded,
    kept_ms,
    stamp_of,
)

BULK_MS: Final = 60_000
"""How long a caller that cancels many jobs has to take their messages back. Then the owner does."""


def void_key(job: str) -> str:
    """Return the key that says that a child was cancelled before it was enqueued. It has the
    parent's round.
    """
    return f"void:{job}"


def is_void(change: Change, job: str, watcher: Watcher) -> bool:
    """Whether the parent has cancelled the round in which it enqueues this child."""
    value = change.value(void_key(job)) if watcher.step else None
    if value is None:
        return False
    cancelled_round = int(value) if value.isdigit() else 0
    return watcher.round <= cancelled_round


def end(change: Change, status: Status) -> Status:
    """Store a status that has just become final. The job's history and output are to be removed with its
    record, and the children of a cancelled job are cancelled too. The effects of the new record free the
    job's unique key and its order value, and tell its watchers.
    """
    status = replace(status, withdraw_ms=None)
    if status.is_plain:
        return save(change, status)
    status = without_pending_message(with_ticket_after_end(status))
    status = with_owned(status, wake_ms=None, stage="sent", is_refusable=False)
    if status.has_waiting_edit:  # the edit must not wait for a worker's clock
        status = replace(status, finished_ms=min(status.finished_ms or 0, change.now_ms))
    if may_have_history(status) and (steps := Steps.of(change, status)).exists:
        # The history is due a second after the record has expired.
        steps.head.remove_ms = change.now_ms + (kept_ms(status, change.now_ms) or 0) + 1000
        steps.save()
        status = steps.moved_into(status)
        if status.phase == "cancelled":
            status = with_uncancelled(status, steps.children())
    return save(change, output.closed(change, status))


def with_uncancelled(status: Status, children: tuple[Children, ...]) -> Status:
    """Make a job's owner cancel these children."""
    known = owned_of(status).uncancelled
    rounds = {(group.batch, group.round) for group in known}
    new = [group for group in children if (group.batch, group.round) not in rounds]
    return with_owned(status, uncancelled=(*known, *new))


def end_unbegun(change: Change, status: Status) -> Status:
    """As `end`, for an owned job that no worker has begun. The owner then takes its message out
    of the queue.
    """
    return end(change, with_owned(status, stale=(*owned_of(status).stale, message_name(status))))


def is_undecided(status: Status) -> bool:
    """Whether the owner does not know yet if this job will stay or run, or where it is in its FIFO. Other
    commands wait for that.
    """
    owned = status.owned
    if owned is None:
        return False
    is_joining = owned.ticket is not None and owned.ticket.state == "joining"
    return owned.application is not None or owned.is_refusable or is_joining


def lacks_import(change: Change, status: Status) -> bool:
    """Whether the steps of a legacy SDK have to be imported first. If so, a suspended job is woken, so that
    its pass imports them for callers that cannot.
    """
    if not owned_of(status).has_legacy_steps:
        return False
    awake = woken(change, status)
    if awake is not status:
        save(change, awake)
    return True


def cancel(change: Change, command: Cancel) -> Answer:
    """Cancel a job. A job that a worker may have begun ends only when its queue has withdrawn the message
    (rule Q15).
    """
    status = load(change, command.job)
    if status is None and command.is_child:
        change.write(void_key(command.job), encode(command.round), FAILED_MS)
        return Done()
    if status is None and command.call is not None:
        change.partition.check_room()
        status = Status(command.call)
    if status is None or status.is_forgotten(change.now_ms):
        return Unknown()
    if is_undecided(status):
        return Later()
    if command.deadlock:
        if not lacks_turn(change, status):
            return Done()
        status = status.with_error(Failure(0, DEADLOCK, command.deadlock, "", change.now_ms))

    if command.is_child and command.round < owned_of(status).round:  # its parent has started it again since
        return Done()
    if command.round > owned_of(status).round:  # so that this round does not start it any more
        status = save(change, with_owned(status, round=command.round))
    if status.has_waiting_edit:  # the debounced call is cancelled with the job
        change.require("send", status.call)
        change.delete(edit_key(command.job))
        status = save(change, with_owned(status, edit_ms=None))
    if not status.is_final:
        if status.has_message:  # the owner is to take that out of its queue
            change.require("consume", status.call)
        else:
            change.require("send", status.call)
        if _needs_import_first(change, status, command):
            return Unconverted()
        if not command.force and _undoes_steps(change, status):
            return described(_undoing(change, status))
        status = _cancelling(change, status, withdraws=command.withdraws)

    caller_waits = not (command.is_child or command.withdraws)
    if caller_waits and _is_taking_message_back(status):
        return Later()
    return described(status)


def _needs_import_first(change: Change, status: Status, command: Cancel) -> bool:
    """Whether a legacy worker may have started children that the owner does not know, and would miss."""
    if command.has_imported or command.is_child:
        return False
    if lacks_import(change, status):
        return True
    return status.has_steps and status.has_legacy_message


def _is_taking_message_back(status: Status) -> bool:
    """Whether the owner has not finished with the message of a job that a caller cancels."""
    if status.is_final:
        return bool(owned_of(status).stale)
    return not status.is_cancel_told


def _graceful_key(change: Change) -> str:
    keys = (f"{GRACEFUL}{number}" for number in count())
    return next(filter(change.partition.is_local, keys))


def declare(change: Change, command: Declare) -> None:
    """Store which tasks have `graceful_cancel`."""
    key = _graceful_key(change)
    value = encode(command.graceful_tasks)
    if change.value(key) != value:
        change.write(key, value)


def _undoes_steps(change: Change, status: Status) -> bool:
    """Whether this unfinished job ends as cancelled only through a further pass (rule J13)."""
    if status.is_cancel_requested:
        return False
    return owned_of(status).is_graceful or status.is_undoing or _has_become_graceful(change, status)


def _has_become_graceful(change: Change, status: Status) -> bool:
    """Whether a job has begun its steps, and a deploy has given its task `graceful_cancel` since."""
    has_had_pass = status.holder is not None or status.call.is_resumed or status.attempts > 0
    if not (status.has_steps and has_had_pass):
        return False
    declared = change.value(_graceful_key(change)) or b"[]"
    return status.call.task in json.decode(declared, type=list[str])


def _undoing(change: Change, status: Status) -> Status:
    """Begin a graceful cancellation (rule J13): cancel the children, and see to it that the job
    gets a pass.
    """
    has_failed = status.phase == "failing"  # it stays so, since "cancelled" would say that it was undone
    if has_failed or status.is_undoing:
        return status
    steps = Steps.of(change, status)
    steps.head.wakes += 1  # so that the waits of a running pass notice it
    steps.save()
    status = with_uncancelled(with_owned(status, undoing="asked"), steps.children())
    status = replace(status, has_steps=True)
    if status.has_begun or status.is_to_be_produced:  # a pass runs, or is coming
        return save(change, status)
    return save(change, with_last_pass(change, status, discards=True))


def with_last_pass(change: Change, status: Status, *, discards: bool) -> Status:
    """Give a job that is to undo its steps a new message, with which it has all its retries."""
    status = with_owned(status, undoing="resumed")
    status = replace(status, earlier_attempts=status.attempts, unbegun_attempts=0, unfit_since_ms=None)
    call = replace(resumed(status.call, change.now_ms), failures=0)
    return to_be_produced(change, without_message(status, call, discards=discards))


def _cancelling(change: Change, status: Status, *, withdraws: bool) -> Status:
    """End a job that no worker can have begun, and otherwise plan the withdrawal of its message. `withdraws`:
    the caller takes the message back itself.
    """
    is_unbegun = status.has_unbegun_owned_message
    if is_unbegun or not status.has_message:
        ended = cancelled(with_owned(status), change.now_ms, may_have_run=False)
        if is_unbegun and not withdraws:
            return end_unbegun(change, ended)
        return end(change, ended)

    withdraw_ms = 0  # at once
    if withdraws:  # the owner steps in only if the caller dies
        withdraw_ms = change.now_ms + BULK_MS
    if status.withdraw_ms is not None and status.withdraw_ms <= withdraw_ms:
        return status
    return save(change, replace(status, cancel_ms=status.cancel_ms or change.now_ms, withdraw_ms=withdraw_ms))


def withdrawn(change: Change, command: Withdrawn) -> Answer:
    """End a job whose message was settled for its cancellation."""
    status = load(change, command.job)
    if status is None:
        return Unknown()
    is_being_cancelled = status.is_cancel_requested and not status.is_final
    if is_being_cancelled and status.call.message_key == command.message:
        may_have_run = command.may_have_run
        if status.has_owned_message:  # the owner knows better: no worker begins it without asking
            may_have_run = status.holder is not None
        status = end(change, cancelled(status, change.now_ms, may_have_run=may_have_run))
    return described(status)


def report(change: Change, command: Report) -> Answer:
    """Bring a job in line with its queue, unless the job has changed since the queue was asked (rule J7)."""
    status = load(change, command.job)
    if command.stamp != stamp_of(status):
        return Done()
    if status is None and command.call is not None:
        change.partition.check_room()
        status = Status(command.call)
    if status is None:
        return Done()
    if status.is_final or not status.has_message:
        return Done()
    if command.sighting is None and status.has_owned_message:  # only the owner's check tells why it is gone
        return Done()
    return described(reconciled(change, status, command.sighting))


def reconciled(change: Change, status: Status, sighting: Sighting | None) -> Status:
    """Bring an unfinished job in line with its queue (rule J7). End it if its message is settled or dead, and
    produce an owned message again that the queue has never had.
    """
    topic = "same" if sighting is None else sighting.topic
    if topic != "same" and is_restored(change, status):
        if topic == "missing":  # it may be restored later
            return status
        sighting = None  # the restored topic is another one, and lacks the message

    found = None
    if sighting is not None:
        found = Found(sighting.place, b"", sighting.failures, sighting.reason)
    elif status.has_owned_message:
        is_to_run = status.phase == "open" and not status.is_cancel_requested
        if is_to_run:
            # The queue counts the attempts of the new message from 1.
            again = replace(status, earlier_attempts=status.attempts, unbegun_attempts=0)
            return save(change, to_be_produced(change, without_message(again, status.call, discards=False)))
    final = concluded(status, found, change.now_ms)
    if final is None:
        return status
    return end(change, final)
