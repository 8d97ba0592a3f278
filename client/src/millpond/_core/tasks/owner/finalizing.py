"""The end of a job, and what follows from it. Besides an attempt's outcome, that can be a cancellation, or
the news that the job's message is gone.

Whatever ends a job calls `end`. `machine` calls the handlers here, and the other handlers call `end`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from millpond._core.tasks.call import encode
from millpond._core.tasks.owner.change import Change
from millpond._core.tasks.owner.commands import (
    Answer,
    Cancel,
    Done,
    Later,
    Report,
    Sighting,
    Unconverted,
    Unknown,
    Withdrawn,
)
from millpond._core.tasks.owner.effects import edit_key, message_name
from millpond._core.tasks.owner.records import (
    described,
    is_restored,
    load,
    owned_of,
    resumed,
    save,
    to_be_produced,
    with_owned,
    without_message,
    woken,
)
from millpond._core.tasks.owner.steps import Steps
from millpond._core.tasks.ownership import Children, Watcher
from millpond._core.tasks.port import Found
from millpond._core.tasks.status import FAILED_MS, Status, cancelled, concluded, kept_ms

BULK_MS: Final = 60_000
"""How long a caller that cancels many jobs has to take their messages back. Then the owner does."""


def void_key(job: str) -> str:
    """Return the key that says that a child was cancelled before it was enqueued. It has the
    parent's round.
    """
    return f"void:{job}"


def is_void(change: Change, job: str, watcher: Watcher) -> bool:
    """Whether the parent has cancelled the round in which it enqueues this child."""
    value = change.value(void_key(job))
    return value is not None and watcher.round <= (int(value) if value.isdigit() else 0)


def end(change: Change, status: Status) -> Status:
    """Store a status that has just become final. The job's history is to be removed with its record, and the
    children of a cancelled job are cancelled too. The effects of the new record free the job's unique key and
    tell its watchers.
    """
    status = replace(status, withdraw_ms=None)
    if status.is_plain:
        return save(change, status)
    status = with_owned(status, wake_ms=None, stage="sent", is_refusable=False)
    if owned_of(status).edit_ms is not None:  # the edit must not wait for a worker's clock
        status = replace(status, finished_ms=min(status.finished_ms or 0, change.now_ms))
    if (steps := Steps.of(change, status)).exists:
        steps.head.remove_ms = change.now_ms + (kept_ms(status, change.now_ms) or 0) + 1000
        steps.save()
        status = steps.moved_into(status)
        if status.phase == "cancelled":
            status = with_uncancelled(status, steps.children())
    return save(change, status)


def with_uncancelled(status: Status, children: tuple[Children, ...]) -> Status:
    """Make a job's owner cancel these children."""
    known = owned_of(status).uncancelled
    rounds = {(it.batch, it.round) for it in known}
    return with_owned(
        status, uncancelled=(*known, *(it for it in children if (it.batch, it.round) not in rounds))
    )


def end_unbegun(change: Change, status: Status) -> Status:
    """As `end`, for an owned job that no worker has begun. The owner then takes its message out
    of the queue.
    """
    return end(change, with_owned(status, stale=(*owned_of(status).stale, message_name(status))))


def is_undecided(status: Status) -> bool:
    """Whether the owner does not know yet if this job will stay or run. Other commands wait for that."""
    return status.owned is not None and (status.owned.application is not None or status.owned.is_refusable)


def lacks_import(change: Change, status: Status) -> bool:
    """Whether the steps of a released SDK have to be imported first. If so, a suspended job is woken, so that
    its pass imports them for callers that cannot.
    """
    if not owned_of(status).has_released_steps:
        return False
    if (awake := woken(change, status)) is not status:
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

    if command.is_child and command.round < owned_of(status).round:  # its parent has started it again since
        return Done()
    if command.round > owned_of(status).round:  # so that this round does not start it any more
        status = save(change, with_owned(status, round=command.round))
    if status.owned is not None and status.owned.edit_ms is not None:
        change.require("send", status.call)
        change.delete(edit_key(command.job))
        status = save(change, with_owned(status, edit_ms=None))
    if not status.is_final:
        change.require("consume" if status.has_message else "send", status.call)
        # A released worker may have started children that the owner does not know of.
        may_lack_children = status.has_steps and status.has_released_message
        if not (command.has_imported or command.is_child) and (
            lacks_import(change, status) or may_lack_children
        ):
            return Unconverted()
        if _undoes_steps(status) and not command.force:
            return described(_undoing(change, status))
        status = _cancelling(change, status, withdraws=command.withdraws)

    is_at_work = bool(owned_of(status).stale) if status.is_final else not status.is_cancel_told
    waits = not (command.is_child or command.withdraws)
    return Later() if waits and is_at_work else described(status)


def _undoes_steps(status: Status) -> bool:
    """Whether this unfinished job ends as cancelled only through a further pass (rule J13)."""
    return owned_of(status).is_graceful and status.cancel_ms is None


def _undoing(change: Change, status: Status) -> Status:
    """Begin a graceful cancellation (rule J13): cancel the children, and see to it that the job
    gets a pass.
    """
    has_failed = status.phase == "failing"  # it stays so, since "cancelled" would say that it was undone
    if has_failed or owned_of(status).undoing:
        return status
    steps = Steps.of(change, status)
    steps.head.wakes += 1  # so that the waits of a running pass look again
    steps.save()
    status = with_uncancelled(with_owned(status, undoing="asked"), steps.children())
    status = replace(status, has_steps=True)
    if status.has_begun or owned_of(status).stage == "posting":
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
    is_unbegun = status.has_owned_message and status.phase == "open" and not status.has_begun
    if is_unbegun or not status.has_message:
        ended = cancelled(with_owned(status), change.now_ms, may_have_run=False)
        return end_unbegun(change, ended) if is_unbegun and not withdraws else end(change, ended)
    withdraw_ms = change.now_ms + BULK_MS if withdraws else 0
    if status.withdraw_ms is not None and status.withdraw_ms <= withdraw_ms:
        return status
    return save(change, replace(status, cancel_ms=status.cancel_ms or change.now_ms, withdraw_ms=withdraw_ms))


def withdrawn(change: Change, command: Withdrawn) -> Answer:
    """End a job whose message was settled for its cancellation."""
    if (status := load(change, command.job)) is None:
        return Unknown()
    if status.cancel_ms is not None and not status.is_final and status.call.message_key == command.message:
        may_have_run = status.holder is not None if status.has_owned_message else command.may_have_run
        status = end(change, cancelled(status, change.now_ms, may_have_run=may_have_run))
    return described(status)


def report(change: Change, command: Report) -> Answer:
    """Bring a job in line with its queue, unless the job has changed since the queue was asked (rule J7)."""
    status = load(change, command.job)
    if command.stamp != ("" if status is None else status.stamp):
        return Done()
    if status is None and command.call is not None:
        change.partition.check_room()
        status = Status(command.call)
    if status is None or status.is_final or not status.has_message:
        return Done()
    if command.sighting is None and status.has_owned_message:  # only the owner's check tells why it is gone
        return Done()
    return described(reconciled(change, status, command.sighting))


def reconciled(change: Change, status: Status, sighting: Sighting | None) -> Status:
    """Bring an unfinished job in line with its queue (rule J7). End it if its message is settled or dead, and
    produce an owned message again that the queue has never had.
    """
    if sighting is not None and sighting.topic != "same" and is_restored(change, status):
        if sighting.topic == "missing":
            return status
        sighting = None
    is_lost = sighting is None and status.has_owned_message
    if is_lost and status.phase == "open" and status.cancel_ms is None:
        again = replace(status, earlier_attempts=status.attempts, unbegun_attempts=0)
        return save(change, to_be_produced(change, without_message(again, status.call, discards=False)))
    found = None if sighting is None else Found(sighting.place, b"", sighting.failures, sighting.reason)
    final = concluded(status, found, change.now_ms)
    return status if final is None else end(change, final)
