"""Jobs that wait for other jobs: the continuation of a batch, and a parent with its children (rule J6).

Whoever makes the members enqueues them, each with a watcher. A member's end is then a command to the owner of
the waiting job, which counts each member once. That owner also checks the first uncounted member now and
then, since a caller may die before it has enqueued all members, and a restore may have the two jobs at
different moments.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from msgspec.structs import replace

from millpond._jobs.call import Member
from millpond._jobs.history import HISTORY_BYTES_MAX
from millpond._jobs.ids import id_of_member
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import (
    Answer,
    Done,
    Hold,
    MemberEnded,
    Members,
    ReadMembers,
    Unknown,
    Wake,
    Watch,
)
from millpond._jobs.owner.effects import Effect, Send
from millpond._jobs.owner.finalizing import end
from millpond._jobs.owner.records import (
    load,
    owned_of,
    planned,
    save,
    to_be_produced,
    with_owned,
    without_message,
    woken,
)
from millpond._jobs.owner.steps import BATCH, Group, Steps
from millpond._jobs.ownership import Owned, Watcher
from millpond._jobs.status import BATCH_INCOMPLETE, FAILED_MS, Failure, Status
from millpond.wire.errors import OperationTimeout
from millpond.wire.jobs import NO_MESSAGE

SILENT_MS: Final = 60_000
"""A caller that has sent no part of its batch for this long counts as dead."""
CHECKED_GROUPS_MAX: Final = 16
"""If a job waits for children in many steps side by side, only this many of the steps are checked."""

UNSENT: Final = "not all jobs of its batch were enqueued"
"""The error of a continuation that has expired because the caller of its batch has died."""


def hold(change: Change, command: Hold) -> Answer:
    """Store a continuation, or note how far its caller has got."""
    change.require("start", command.call)
    stored = load(change, command.job)
    if stored is None:
        change.partition.check_room()
        status = _new_continuation(change, command, None)
    elif stored.phase == "expired" and owned_of(stored).awaits_batch:  # its caller was taken for dead
        if not command.is_first:
            raise OperationTimeout(what=f"enqueueing batch {command.job}", timeout=SILENT_MS / 1000)
        status = _new_continuation(change, command, stored)
    else:
        status = stored
    if status.is_final or not owned_of(status).awaits_batch:
        return Done()

    steps = Steps.of(change, status)
    size = command.call.batch_size or 0
    group = steps.group(BATCH) or Group(size, command.collects, enqueued_ms=command.enqueued_ms)
    group.sent = max(group.sent, command.sent)
    silent_ms_max = FAILED_MS if command.is_relayed else SILENT_MS
    group.give_up_ms = max(group.give_up_ms, change.now_ms + silent_ms_max)
    steps.set_group(BATCH, command.job, group)
    steps.save()
    status = with_owned(status, has_groups=True)
    if group.counted == group.size:
        status = continued(change, status)
    if status != stored:
        save(change, status)
    return Done()


def _new_continuation(change: Change, command: Hold, given_up: Status | None) -> Status:
    """Return the status of a continuation that begins to wait, for the first time or after it
    was given up.
    """
    call = command.call
    request = command.request
    home = change.partition.home
    owned = Owned(
        "asleep", request.id, home=home, trace=request.trace, baggage=request.baggage, awaits_batch=True
    )
    if given_up is not None:  # it keeps its history, and so the members that are counted
        call = given_up.call
        owned = replace(owned, journal=owned_of(given_up).journal)
    return Status(replace(call, token=NO_MESSAGE), "held", owned=owned)


def waiting_again(change: Change, status: Status) -> Status:
    """Let a continuation wait for its batch again, after it had ended while it waited."""
    steps = Steps.of(change, status)
    size = status.call.batch_size or 0
    group = steps.group(BATCH)
    if group is None:  # so far, a legacy SDK has counted the members
        group = Group(size, collects=False, enqueued_ms=status.call.enqueued_ms, sent=size)
        steps.set_group(BATCH, status.call.id, group)
        steps.save()
    status = with_owned(status, has_groups=True)
    if group.counted == group.size:
        return continued(change, status)
    return status


def continued(change: Change, status: Status) -> Status:
    """Start a continuation. Its delay and its time to live begin now."""
    call = status.call
    held_ms = change.now_ms - call.enqueued_ms
    if call.due_ms:
        call = replace(call, due_ms=call.due_ms + held_ms)
    if call.expires_ms:
        call = replace(call, expires_ms=call.expires_ms + held_ms)
    status = without_message(status, call, discards=False)
    return planned(change, with_owned(status, awaits_batch=False, has_groups=False), call.due_ms)


def member_ended(change: Change, command: MemberEnded) -> Answer:
    """Count a member. The last one starts the continuation, or wakes the parent."""
    watcher = command.watcher
    status = load(change, command.job)
    if status is None:
        return Done()
    steps = Steps.of(change, status)
    if steps.head.groups.get(watcher.step) != watcher.member.batch:
        return Done()

    group = steps.group(watcher.step)
    if group is None or group.round != watcher.round:
        return Done()

    wakes_before = steps.head.wakes
    entry = command.entry
    if entry is None:
        steps.count(watcher.step, group, watcher.member.index, command.ended)
    elif steps.head.size_bytes + len(entry.value) <= HISTORY_BYTES_MAX:
        steps.append([entry])
    elif not steps.head.is_overfull:  # the next pass fails the job
        steps.head.is_overfull = True
        steps.head.wakes += 1
    steps.save()

    awaits_batch = owned_of(status).awaits_batch and not status.is_final
    if steps.head.wakes > wakes_before and status.is_suspended:
        save(change, woken(change, status))
    elif watcher.step == BATCH and awaits_batch and group.counted == group.size:
        save(change, continued(change, status))
    return Done()


def read_members(change: Change, command: ReadMembers) -> Answer:
    """Describe the finished members of a continuation's batch."""
    status = load(change, command.job)
    if status is None:
        return Unknown()
    steps = Steps.of(change, status)
    group = steps.group(BATCH)
    if group is None:
        return Unknown()
    if command.chunk is None:
        return Members(group.counted)
    chunk = steps.member_chunk(BATCH, command.chunk)
    return Members(group.counted, tuple(job for _, job in sorted(chunk.items())))


def wake(change: Change, command: Wake) -> Answer:
    """Resume a job whose children or members a legacy SDK has counted, or whose child has begun a new run
    in another FIFO.
    """
    status = load(change, command.job)
    if status is None or status.is_final:
        return Done()
    if not command.ends_batch:
        if status.is_suspended:
            change.require("send", status.call)
            save(change, woken(change, status))
        elif status.call.holds_order:  # its pass may have searched already (rule J23)
            change.require("send", status.call)
            steps = Steps.of(change, status)
            steps.head.wakes += 1
            steps.save()
        return Done()

    is_checked_already = command.checks and status.has_groups
    if owned_of(status).awaits_batch and not is_checked_already:
        change.require("start", status.call)  # a legacy caller has not made the topic of its priority
        if command.checks:
            save(change, waiting_again(change, status))
        else:
            save(change, continued(change, status))
    return Done()


# --- checks ---------------------------------------------------------------------------------------------


def checks_of(change: Change, status: Status) -> list[Effect]:
    """Return the questions to the first uncounted member of each group that a job waits for."""
    steps = Steps.of(change, status)
    checks = list[Effect]()
    for name, batch in islice(steps.head.groups.items(), CHECKED_GROUPS_MAX):
        group = steps.group(name)
        if group is not None and (index := steps.first_uncounted(name, group)) is not None:
            member = Member(batch, index, group.size, group.collects, is_watched=True)
            watcher = Watcher(status.call.id, member, name, group.round)
            watch = Watch(id_of_member(batch, index), watcher, group.enqueued_ms)
            checks.append(Send((watch,), was_sent=index < group.sent))
    return checks


def member_missing(change: Change, status: Status, watch: Watch, *, was_sent: bool) -> None:
    """Decide what a waiting job does about a member without a record, which was never enqueued or is
    forgotten.
    """
    watcher = watch.watcher
    steps = Steps.of(change, status)
    group = steps.group(watcher.step)
    if status.is_final or group is None:
        return
    if steps.first_uncounted(watcher.step, group) != watcher.member.index:  # it was counted meanwhile
        return
    if watcher.step != BATCH:  # the next pass enqueues the child again
        if status.is_suspended:
            save(change, woken(change, status))
    elif was_sent and group.collects:
        member_ended(change, MemberEnded(watcher.job, watcher, watch.job))
    elif was_sent:
        reason = f"job {watch.job} of its batch has ended without a result, and can no longer be retried"
        _expire(change, status, reason)
    elif watcher.member.index >= group.sent and change.now_ms >= group.give_up_ms:
        _expire(change, status, UNSENT)


def _expire(change: Change, status: Status, reason: str) -> None:
    """End a continuation that waits in vain. It still gets a message, so that a worker reports this."""
    status = status.with_error(Failure(0, BATCH_INCOMPLETE, reason, "", change.now_ms))
    save(change, to_be_produced(change, end(change, status.ended("expired", change.now_ms))))
