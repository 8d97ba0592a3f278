"""What happens between a job's first delivery and its end: the commands of workers, signals and messages.

A worker's command counts only if its message is the one that the record names (rule J3), and if no later
delivery of that message has begun (rule J4).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from millpond._jobs.call import NULL, Pause, TaskCall, check_call, is_id, order_of_runs, own_order
from millpond._jobs.history import (
    HISTORY_BYTES_MAX,
    STEPS_MAX,
    Entry,
    digest_of,
    history_too_large,
    late_signal,
)
from millpond._jobs.identity import origin_of
from millpond._jobs.outcomes import after_attempt
from millpond._jobs.owner import output
from millpond._jobs.owner.batches import member_ended
from millpond._jobs.owner.change import Change, Cold
from millpond._jobs.owner.channels import Channels
from millpond._jobs.owner.commands import (
    Admitted,
    Answer,
    Begin,
    Continue,
    Delivered,
    Delivery,
    Done,
    Emit,
    Finish,
    Free,
    HandOver,
    Import,
    Later,
    MemberEnded,
    Message,
    Overtaken,
    Peek,
    Peeked,
    ReadSteps,
    Refused,
    Signal,
    Signalled,
    Store,
    Suspend,
    Unconverted,
    Unknown,
)
from millpond._jobs.owner.effects import Send, owed_effects
from millpond._jobs.owner.finalizing import (
    end,
    is_undecided,
    lacks_import,
    with_last_pass,
    with_uncancelled,
)
from millpond._jobs.owner.ordering import produce_early
from millpond._jobs.owner.records import (
    as_produced,
    described,
    lacks_turn,
    load,
    owned_of,
    planned,
    resumed,
    save,
    to_be_produced,
    with_owned,
    without_message,
    without_ticket,
    without_values,
    without_watcher,
    woken,
)
from millpond._jobs.owner.starting import apply_again, request_note_key, take_note, with_waiting_edit
from millpond._jobs.owner.steps import Steps, first_page
from millpond._jobs.owner.unique import free
from millpond._jobs.ownership import Request
from millpond._jobs.status import Status, View, cancelled, has_expired, remembered_ms
from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, RecordTooLarge


class _Statuses(NamedTuple):
    """The status of a delivery's job, in two forms."""

    stored: Status | None
    """What the record has. None if there is no record."""
    current: Status | None
    """What the command continues from, which may not be stored yet. None if the delivery's message does not
    count.
    """


def _statuses_for(change: Change, delivery: Delivery) -> _Statuses:
    """Load a delivery's job, and decide whether its message counts. Raises Forbidden and TooManyKeys."""
    call = delivery.call
    stored = load(change, call.id)
    if stored is None:
        change.require("consume", call)
        if call.token or call.arguments == NULL:  # the job has had a record, and is forgotten
            return _Statuses(None, None)
        change.partition.check_room()  # a plain job is about to get a record
        return _Statuses(None, Status(call))

    owned = stored.owned
    if owned is None:  # any client may have written this record
        change.require("consume", stored.call)
    elif owned.stage == "posting" and owned.token == call.token:
        # The worker is quicker than the queue's answer to the owner.
        return _Statuses(stored, as_produced(change, stored, ""))
    if stored.call.token != call.token or stored.phase == "held":
        return _Statuses(stored, None)
    return _Statuses(stored, stored)


def _plain(call: TaskCall | None) -> Status | None:
    """Return the status of a job that has only its message, if the caller has sent that message along."""
    return None if call is None else Status(call)


def _may_change(status: Status, delivery: Delivery) -> bool:
    """Whether a delivery is the one that has begun last, or a later one."""
    if status.holder_id == delivery.id:
        return True
    holder_rank = status.holder_rank
    return holder_rank is None or holder_rank < delivery.rank


def _held_by(status: Status, delivery: Delivery) -> Status:
    """Return the status of a job that this delivery has begun."""
    if status.call.follows:  # its worker has waited for that job
        status = replace(status, call=replace(status.call, follows=""))
    if status.has_begun and status.holder_id == delivery.id:
        return status
    return replace(status, has_begun=True, holder=(*delivery.rank, delivery.id))


def _with_steps(status: Status, trace: tuple[str, str] | None, baggage: str = "") -> Status:
    """Return the status of a job that gets a history, and so an owner."""
    owned = owned_of(status)
    if not owned.trace and (trace or baggage != owned.baggage):
        owned = replace(owned, trace=trace, baggage=baggage)
    if status.has_steps and owned is status.owned:
        return status
    return replace(status, has_steps=True, owned=owned)


def _with_steps_of(status: Status, delivery: Delivery) -> Status:
    """As `_with_steps`, for steps that this delivery has begun. A cancellation then lets the job undo
    them, and its time to live no longer applies (rule J24).
    """
    status = _with_steps(status, delivery.trace, delivery.baggage)
    if status.call.expires_ms is not None:
        status = replace(status, call=replace(status.call, expires_ms=None))
    if not status.notes_renames:
        status = with_owned(status, notes_renames=True)
    if delivery.is_graceful and not owned_of(status).is_graceful:
        return with_owned(status, is_graceful=True)
    return status


# --- beginning ------------------------------------------------------------------------------------------


def begin(change: Change, command: Begin) -> Answer:
    """Decide whether a delivery runs. If it does not, the answer is Unknown, Overtaken or the
    job's status.
    """
    if (early := _with_early_message(change, command)) is not None:
        if lacks_turn(change, early):
            return Later()
        save(change, as_produced(change, with_owned(early, wake_ms=None), owned_of(early).place))
    return _begin(change, command)


def _begin(change: Change, command: Begin) -> Answer:
    delivery = command.delivery
    if delivery.is_redriven and (note := take_note(change, request_note_key(delivery.id))):
        return note
    stored, status = _statuses_for(change, delivery)
    if status is None:
        if stored is None and delivery.is_redriven:
            raise InvalidRequest(
                reason=f"job {command.job} is forgotten, and cannot run again; enqueue a new one"
            )
        return Unknown()
    if owned_of(status).application is not None:
        return Later()
    if _is_new_redrive(stored, delivery):
        apply_again(change, status, "redrive", Request(delivery.id))
        stored, status = _statuses_for(change, delivery)
        if status is None:  # it may have to wait for other jobs, and gets a new message
            return Unknown()
        if is_undecided(status):
            return Later()

    if status.phase != "open":
        if status is not stored:
            status = save(change, status)
        return _with_unread(change, status)
    if status.has_later_attempt_than(delivery.rank):
        return Overtaken()
    # A repeat of the command may come while the body runs, and must not end the job.
    is_repeat = status.holder_id == delivery.id
    status = _with_pause_label(status, command)
    if not is_repeat and (final := _ended_before_start(change, status, command)):
        return _with_unread(change, end(change, final))
    if not is_repeat and (put_back := _put_back(change, status, command)):
        save(change, put_back)
        return Unknown()
    if status.call.order != own_order(status.call):  # only its start has a turn
        status = without_ticket(replace(status, call=replace(status.call, order="")))

    # A job that undoes its steps continues with that, even if a deploy has removed `graceful_cancel`.
    was_graceful = owned_of(status).is_graceful
    has_begun_steps = was_graceful or status.is_undoing or status.call.is_resumed
    is_graceful = delivery.is_graceful and has_begun_steps
    is_graceful |= status.is_undoing and was_graceful
    is_noted = status.owned is not None and status.owned.is_graceful == is_graceful
    if not is_noted and (is_graceful or not status.is_plain):
        status = with_owned(status, is_graceful=is_graceful)
    stores_start = status.owned is not None or command.stores_start
    if stores_start and not is_repeat:
        stored = save(change, _held_by(_without_unbegun_attempts(change, status, command), delivery))
    return Admitted(stored and without_values(stored), first_page(change, status))


def _with_early_message(change: Change, command: Begin) -> Status | None:
    """Return the job's status if this delivery has its early message, and may wait (rule J30)."""
    delivery = command.delivery
    # A worker may die while it waits. That must neither count as an attempt, nor fail a job without retries.
    if delivery.rank != (False, 1) or command.stores_start:
        return None
    status = load(change, command.job)
    if status is None or not status.has_early_message or owned_of(status).token != delivery.call.token:
        return None
    return status


def _with_pause_label(status: Status, command: Begin) -> Status:
    """Give a job the `on_failed="pause"` that its caller did not know of (rule J28)."""
    if command.pause_label is None or status.call.pause_label is not None:
        return status
    return replace(status, call=replace(status.call, pause_label=command.pause_label))


def _put_back(change: Change, status: Status, command: Begin) -> Status | None:
    """If a job has to wait in its FIFO or in another lane, return it without this delivery's message (rules
    J21 and J22).
    """
    call = status.call
    if command.lane and command.lane != call.lane:
        call = replace(call, lane=command.lane)
        call = replace(call, order=own_order(status.call) or (call.order and order_of_runs(call)))
    # A child without an order does not know its lenders, and could wait behind its own parent.
    if command.order and not (own_order(call) or any(it.step for it in owned_of(status).watchers)):
        call = replace(call, order=command.order)
    if call is not status.call:
        check_call(call, change.value_bytes_max)
        change.require("start", call)
    elif not lacks_turn(change, status):
        return None
    # The queue counts the attempts of the next message from 1.
    status = _without_unbegun_attempts(change, status, command)
    earlier = command.delivery.attempt - 1
    call = replace(call, failures=call.failures + earlier - status.unbegun_attempts)
    status = replace(status, earlier_attempts=status.earlier_attempts + earlier, unbegun_attempts=0)
    return to_be_produced(change, without_message(status, call, discards=False))


def _with_unread(change: Change, status: Status) -> Answer:
    """Describe a job for its worker, which keeps the unread messages before it acknowledges (rule J19)."""
    if status.phase not in ("done", "cancelled") or not status.has_steps:
        return described(status)
    return replace(described(status), unread=Channels(Steps.of(change, status)).count_unread())


def _ended_before_start(change: Change, status: Status, command: Begin) -> Status | None:
    """Return the final status of a job that was cancelled or has expired while its message waited."""
    if status.is_cancel_requested:
        return cancelled(status, change.now_ms, may_have_run=command.may_have_run)
    if status.needs_graceful_worker and not command.delivery.is_graceful:
        return cancelled(status, change.now_ms, may_have_run=True)
    if has_expired(status.call, change.now_ms) and not command.delivery.is_redriven:
        return status.ended("expired", change.now_ms)
    return None


def _is_new_redrive(stored: Status | None, delivery: Delivery) -> bool:
    """Whether a delivery is of a dead letter that was redriven after its job had failed."""
    if not delivery.is_redriven:
        return False
    if stored is None:
        return True
    if stored.phase not in ("failing", "failed") or stored.holder_id == delivery.id:
        return False
    if stored.phase == "failing" and stored.holder is not None:
        # The worker of a redriven attempt may have stored its failure, and died before it rejected the
        # message. The next delivery then belongs to the same redrive.
        was_redriven, attempt, _ = stored.holder
        is_same_redrive = was_redriven and attempt < delivery.attempt
        return not is_same_redrive
    return True


def _without_unbegun_attempts(change: Change, status: Status, command: Begin) -> Status:
    """Take off the attempts that the queue has counted for workers that died before they began the job (rule
    Q6).
    """
    unbegun = command.delivery.attempt - 1
    if not (command.stores_start and unbegun):
        return status
    was_begun = status.holder is not None or status.attempts > status.earlier_attempts
    if was_begun:
        return status
    may_be_forgotten = not status.has_owned_message and change.now_ms >= remembered_ms(status.call)
    if may_be_forgotten:  # a missing start then proves nothing
        return status
    return replace(status, unbegun_attempts=unbegun, earlier_attempts=status.earlier_attempts - unbegun)


# --- steps ----------------------------------------------------------------------------------------------


def store(change: Change, command: Store) -> Answer:
    """Add entries to the history, if this delivery still has the job. Without entries, only check that."""
    delivery = command.delivery
    entries = command.entries
    stored, status = _statuses_for(change, delivery)
    if status is None or status.phase != "open":
        return Overtaken()
    if command.takes_over and not status.has_later_attempt_than(delivery.rank):
        stored = status = save(change, _held_by(status, delivery))
    if not _may_change(status, delivery):
        return Overtaken()
    # A cancelled job may store what it has computed, but must not begin a further step or start children.
    if status.is_cancel_requested and _begins_more_work(command):
        return Overtaken()

    steps = Steps.of(change, status)
    if entries and not _is_repeat(steps, command):
        size_bytes = sum(len(entry.value) for entry in entries)
        change.partition.check_room()
        change.partition.check_space(size_bytes, "results")
        if steps.head.size_bytes + size_bytes > HISTORY_BYTES_MAX:
            raise history_too_large()
        steps.head.last_store = f"{delivery.id}:{command.number or command.seen}"
        steps.append(entries, command.attempt)
        steps.save()
        status = _with_steps_of(_held_by(status, delivery), delivery)
        if status != stored:
            save(change, status)
    elif command.announces_steps:
        status = save(change, _with_steps_of(_held_by(status, delivery), delivery))
    if command.cancels and (children := steps.children(command.cancels)):
        status = save(change, with_uncancelled(status, children))
    if status.needs_graceful_worker:  # its entries count, and another pass undoes them
        return Overtaken()
    return steps.page(status, command.seen)


def _begins_more_work(command: Store) -> bool:
    """Whether a pass only asks if it may continue, or is about to enqueue children."""
    if not command.entries:
        return True
    return any(entry.kind == "jobs" and entry.state == "waiting" for entry in command.entries)


def _is_repeat(steps: Steps, command: Store) -> bool:
    """Whether the history has the entries of this command already."""
    delivery_id, _, last_number = steps.head.last_store.rpartition(":")
    if delivery_id != command.delivery.id:
        return False
    return (command.number or command.seen) <= int(last_number)


def emit(change: Change, command: Emit) -> Answer:
    """Add lines to the output, if this delivery still has the job. A cancelled job may add its last ones."""
    delivery = command.delivery
    if delivery is None:
        stored = status = load(change, command.job)
    else:
        stored, status = _statuses_for(change, delivery)
        if status is not None and _may_change(status, delivery):
            status = _held_by(with_owned(status), delivery)
    if status is None or status.phase != "open" or status.holder_id != command.writer:
        return Overtaken()
    status = output.append(change, status, command)
    if status is None:
        return Overtaken()
    if status != stored:
        save(change, status)
    return Done()


def read_steps(change: Change, command: ReadSteps) -> Answer:
    """Return a page of a job's history."""
    status = load(change, command.job)
    if status is None:
        return Unknown()
    steps = Steps.of(change, status)
    unread_channels = Channels(steps).count_unread()
    return replace(
        steps.page(status, command.start, command.value_bytes_max), unread_channels=unread_channels
    )


def import_steps(change: Change, command: Import) -> Answer:
    """Add what a legacy SDK has stored to a job's history."""
    status = load(change, command.job) or _plain(command.call)
    if status is None:
        return Unknown()
    if status.owned is None:
        _require_use(change, status.call)
    steps = Steps.of(change, status)
    if command.entries and steps.head.generation > command.generation:  # a retry has dropped them
        return Done()
    if command.dropped:
        steps.drop(command.dropped)
        steps.save()
    if command.entries:
        status = _appended(change, status, command.entries, None)
    if status.owned is not None or status.has_steps:
        has_steps_left = owned_of(status).has_legacy_steps and not command.is_last
        status = with_owned(status, has_legacy_steps=has_steps_left)
        if status.is_final:
            # The imported history has to go with the job, and its children may have to be cancelled.
            end(change, status)
        else:
            save(change, status)
    return Done()


def _require_use(change: Change, call: TaskCall) -> None:
    """Raise Forbidden unless the sender of a command is a caller or a worker of a job's queue."""
    try:
        change.require("send", call)
    except Forbidden:
        change.require("consume", call)


def _appended(change: Change, status: Status, entries: Sequence[Entry], delivery: Delivery | None) -> Status:
    """Add entries to a job's history and save that. Returns the status, which the caller has to save."""
    steps = Steps.of(change, status)
    steps.append(entries)
    steps.save()
    if delivery is None:
        return _with_steps(status, None)
    return _with_steps_of(status, delivery)


def suspend(change: Change, command: Suspend) -> Answer:
    """Let a job wait without a message. It continues at once if its pass has missed a signal or a
    child's end.
    """
    delivery = command.delivery
    pause = command.pause
    outcome = command.outcome
    _, status = _statuses_for(change, delivery)
    if status is None:  # as for a repeat of the command
        return Done()
    if status.phase != "open" or not _may_change(status, delivery):
        return Overtaken()
    change.require("send", status.call)
    status = _with_steps_of(status, delivery)
    if outcome.entries:
        status = _appended(change, status, outcome.entries, None)
    status = replace(status, progress=outcome.progress or status.progress)
    if status.is_cancel_requested:
        end(change, cancelled(status, change.now_ms, may_have_run=True))
        return Done()

    steps = Steps.of(change, status)
    head = steps.head
    wake_ms = pause.wake_ms or None
    status = without_message(status, resumed(status.call, wake_ms), discards=False)
    # The queue counts the attempts of the next message from 1.
    status = replace(status, earlier_attempts=status.attempts, unbegun_attempts=0, unfit_since_ms=None)
    status = with_owned(status, has_groups=any(head.groups), home=change.partition.home)
    has_threads = status.call.has_threads or pause.has_threads
    status = replace(status, call=replace(status.call, has_threads=has_threads, failures=pause.failures))

    has_missed_wake = head.wakes > pause.seen
    is_due = wake_ms is not None and wake_ms <= change.now_ms
    if owned_of(status).undoing == "asked":
        status = to_be_produced(change, with_owned(status, undoing="resumed"))
    elif has_missed_wake or is_due:
        status = to_be_produced(change, status)
    else:
        status = replace(status, call=replace(status.call, pause=pause))
        if wake_ms is not None:
            status = planned(change, status, wake_ms)
        status = steps.moved_into(status)
    save(change, status)
    return Done()


def continue_as(change: Change, command: Continue) -> Answer:
    """Give a job a new run. It keeps its record, and so its id, its unique key and its watchers."""
    delivery = command.delivery
    successor = command.successor
    check_call(successor, change.value_bytes_max)
    _, status = _statuses_for(change, delivery)
    if status is None:
        return Done()
    if status.phase != "open" or not _may_change(status, delivery):
        return Overtaken()
    has_missed_signal = Steps.of(change, status).head.signals > command.seen_signals
    is_cancelled = status.is_cancel_requested or status.is_undoing
    if has_missed_signal or is_cancelled:  # the old run gets another pass instead
        at_once = Pause("sleep", "", change.now_ms, change.now_ms, 0, "")
        return suspend(change, Suspend(command.job, delivery, at_once, command.outcome))

    change.require("start", successor)
    status = _with_steps(status, delivery.trace, delivery.baggage)
    steps = Steps.of(change, status)
    steps.append(entry for entry in command.outcome.entries if entry.kind == "message")
    _begin_run(change, status, steps, successor, command.signals, is_graceful=command.is_graceful)
    return Done()


def _begin_run(
    change: Change,
    status: Status,
    steps: Steps,
    successor: TaskCall,
    signals: tuple[Entry, ...],
    *,
    is_graceful: bool,
) -> None:
    status = with_uncancelled(status, steps.children())  # nobody waits for them any more
    steps.begin_new_run(signals)
    steps.save()
    owned = replace(
        owned_of(status),
        home=change.partition.home,
        has_groups=False,
        has_legacy_steps=False,
        is_graceful=is_graceful,
    )
    call = _next_run(status.call, successor, change.now_ms)
    fresh = Status(call, is_adopted=status.is_adopted, has_steps=True, owned=owned)
    if call.order != status.call.order:
        fresh = without_ticket(fresh)
    save(change, planned(change, without_message(fresh, call, discards=False), call.due_ms))


def _next_run(call: TaskCall, successor: TaskCall, now_ms: int) -> TaskCall:
    """Return a job's call with the task, the arguments and the options of its successor."""
    shift_ms = now_ms - successor.enqueued_ms  # a delay counts from now, by the owner's clock
    due_ms = now_ms
    if successor.due_ms is not None:
        due_ms = successor.due_ms + shift_ms
    expires_ms = None
    if successor.expires_ms is not None:
        expires_ms = successor.expires_ms + shift_ms
    return replace(
        call,
        origin=origin_of(call),
        task=successor.task,
        lane=successor.lane,
        arguments=successor.arguments,
        shape=successor.shape,
        is_strict=successor.is_strict,
        notes=successor.notes,
        priority=successor.priority,
        fair=successor.fair,
        order=successor.order,
        pause_label=successor.pause_label,
        keep_ms=successor.keep_ms,
        expires_ms=expires_ms,
        due_ms=due_ms,
        planned_ms=due_ms,
        is_resumed=True,
        pause=None,
        failures=0,
    )


def message(change: Change, command: Message) -> Answer:
    """Add a message to a channel, and wake the job if it waits for that channel."""
    if not is_id(command.channel):
        raise ValueError("it names no channel")
    if len(command.value) > (bytes_max := change.value_bytes_max):
        raise RecordTooLarge(size_bytes=len(command.value), limit_bytes=bytes_max)
    stored = load(change, command.job)
    status = stored or _plain(command.call)
    if status is None or status.is_forgotten(change.now_ms):
        return Unknown()
    if is_undecided(status):
        return Later()

    steps = Steps.of(change, status)
    channels = Channels(steps)
    earlier = channels.earlier_answer(command)
    if earlier is not None:
        return earlier
    if status.is_final:
        raise InvalidRequest(reason=f"the message comes too late: job {command.job} is {View(status).state}")
    is_awaited = status.call.pause is not None and command.channel in status.call.pause.channels
    # A running clean-up may have asked for this message, and be about to wait for it.
    if status.is_undoing and not (is_awaited or status.has_begun):
        raise InvalidRequest(reason=f"the message comes too late: job {command.job} is being cancelled")
    change.require("send", status.call)
    change.partition.check_room()
    change.partition.check_space(len(command.value), "follow-ups")
    channels.add(command, change.now_ms, is_awaited=is_awaited)
    steps.head.wakes += 1
    steps.save()

    status = _with_steps(status, None)
    if is_awaited:
        status = woken(change, status)
    if status != stored:
        save(change, status)
    return Delivered(is_new=True)


def peek(change: Change, command: Peek) -> Answer:
    """Return the next message of a channel."""
    status = load(change, command.job)
    if status is None:
        return Peeked(change.now_ms)
    channels = Channels(Steps.of(change, status))
    return Peeked(change.now_ms, channels.peek(command.channel, command.after))


def hand_over(change: Change, command: HandOver) -> Answer:
    """Remove a message that is kept as a leftover, so that a retry of the job does not read it too."""
    status = load(change, command.job)
    if status is not None and status.phase == "cancelled" and status.has_steps:
        change.require("consume", status.call)
        steps = Steps.of(change, status)
        Channels(steps).take(command.number)
        steps.save()
    return Done()


def signal(change: Change, command: Signal) -> Answer:
    """Store a signal and wake the job, unless the wait has accepted an earlier one or is past its
    deadline.
    """
    name = command.name
    value = command.value
    if len(value) > (bytes_max := change.value_bytes_max):
        raise RecordTooLarge(size_bytes=len(value), limit_bytes=bytes_max)
    stored = load(change, command.job)
    status = stored or _plain(command.call)
    if status is None or status.is_forgotten(change.now_ms):
        return Unknown()
    if is_undecided(status):
        return Later()
    if not status.is_final:
        change.require("send", status.call)
    if not command.has_imported and lacks_import(change, status):
        return Unconverted()

    steps = Steps.of(change, status)
    known = steps.signal(name)
    replaces = known is not None and known.state == "sent"
    if known is not None and replaces:
        is_same = known.digest == digest_of(value)
        if is_same or not known.is_replaceable or (status.is_final and status.phase != "failed"):
            return Signalled(is_same)
        change.require("send", status.call)
    elif status.is_final:
        return Refused.of(late_signal(name, f"job {command.job} is {View(status).state}"))
    if known is not None:
        # The deadline holds by the owner's clock, also if no worker has stored the timeout yet.
        is_past_deadline = known.until_ms is not None and known.until_ms <= change.now_ms
        if is_past_deadline or known.state == "timed_out":
            return Refused.of(late_signal(name))
    if steps.head.signals >= STEPS_MAX or steps.head.size_bytes + len(value) > HISTORY_BYTES_MAX:
        raise InvalidRequest(reason=f"job {command.job} has as many signals, or bytes of steps, as it may")
    change.partition.check_room()
    change.partition.check_space(len(value), "follow-ups")

    steps.append([Entry(name, "sent", change.now_ms, "signal", value=value, shape=command.shape, tries=1)])
    steps.save()
    status = woken(change, _with_steps(status, command.trace))
    if status != stored:
        save(change, status)
    return Signalled(True)


# --- finishing ------------------------------------------------------------------------------------------


def _told_in_partition(change: Change, status: Status) -> Status:
    """Free the unique key of a job that is done, and count it in its batches, as far as those lie in this
    partition. The effects of its record would do the same, but then write that record a second time.
    """
    if status.owned is None or status.phase != "done" or status.has_waiting_edit:
        return status
    for effect in owed_effects(status, status.owned):
        if not (isinstance(effect, Send) and change.partition.is_local(effect.commands[0].key)):
            continue
        command = effect.commands[0]
        savepoint = change.savepoint
        try:
            if isinstance(command, Free):
                free(change, command)
                status = with_owned(status, grant="")
            elif isinstance(command, MemberEnded) and command.entry is None:
                member_ended(change, command)
                status = without_watcher(status, command.watcher)
        except (MillpondError, ValueError, Cold):  # the effect stays
            change.roll_back(savepoint)
    return status


def finish(change: Change, command: Finish) -> Answer:
    """Store the end of an attempt. The answer is Overtaken, the job's status, or Unknown if the delivery's
    message does not count any more.
    """
    delivery = command.delivery
    outcome = command.outcome
    stored, status = _statuses_for(change, delivery)
    if status is None:
        return Unknown()
    if status.is_final:
        return _with_unread(change, status)
    if outcome.is_fenced and not _may_change(status, delivery):
        return Overtaken()

    change.partition.check_space(len(status.call.arguments) + len(outcome.result), "results")
    if outcome.entries:
        status = _appended(change, status, outcome.entries, delivery)
    if outcome.kind == "done":
        status = output.withdraw_strays(change, status, delivery.id)
        if status.has_steps:
            steps = Steps.of(change, status)
            is_cancelled = status.is_cancel_requested or status.is_undoing
            if steps.head.unread and outcome.runs_again and not is_cancelled:
                again = replace(status.call, due_ms=None, expires_ms=None)
                _begin_run(change, status, steps, again, (), is_graceful=owned_of(status).is_graceful)
                return Unknown()
    status = after_attempt(status, outcome, delivery.attempt)
    if status.is_final:
        if command.early_messages > 0:
            produce_early(change, status, command.early_messages)
        status = _told_in_partition(change, status)
        return _with_unread(change, end(change, status))
    if owned_of(status).undoing == "asked" and outcome.kind in ("error", "fail"):
        # The job was cancelled during this attempt, and gets one more to undo its steps (rule J13).
        save(change, with_last_pass(change, status, discards=False))
        return Unknown()
    replaced = with_waiting_edit(change, status)
    if replaced is not status:
        save(change, replaced)
        return Unknown()
    if status != stored:
        status = save(change, status)
    return described(status)
