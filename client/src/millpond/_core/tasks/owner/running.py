"""What happens between a job's first delivery and its end: the commands of workers, signals and messages.

A worker's command counts only if its message is the one that the record names (rule J3), and if no later
delivery of that message has begun (rule J4). `machine` calls the handlers.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from millpond._core.tasks.call import NULL, VALUE_BYTES_MAX, Pause, TaskCall, check_call, is_id
from millpond._core.tasks.history import (
    HISTORY_BYTES_MAX,
    STEPS_MAX,
    Entry,
    digest_of,
    history_too_large,
    late_signal,
)
from millpond._core.tasks.outcomes import after_attempt
from millpond._core.tasks.owner.change import Change
from millpond._core.tasks.owner.channels import Channels
from millpond._core.tasks.owner.commands import (
    Admitted,
    Answer,
    Begin,
    Continue,
    Delivered,
    Delivery,
    Done,
    Finish,
    Import,
    Later,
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
from millpond._core.tasks.owner.finalizing import (
    end,
    is_undecided,
    lacks_import,
    with_last_pass,
    with_uncancelled,
)
from millpond._core.tasks.owner.records import (
    as_produced,
    described,
    load,
    owned_of,
    planned,
    resumed,
    save,
    to_be_produced,
    with_owned,
    without_message,
    without_values,
    woken,
)
from millpond._core.tasks.owner.starting import apply_again, request_note_key, take_note, with_waiting_edit
from millpond._core.tasks.owner.steps import Steps
from millpond._core.tasks.ownership import Request
from millpond._core.tasks.status import Status, View, cancelled, has_expired, remembered_ms
from millpond.wire.errors import Forbidden, InvalidRequest, RecordTooLarge


def _status_for(change: Change, delivery: Delivery) -> tuple[Status | None, Status | None]:
    """Return what is stored about a delivery's job, and its status if the delivery's message counts."""
    call = delivery.call
    stored = load(change, call.id)
    if stored is None or stored.owned is None:  # a client may have written it
        change.require("consume", call if stored is None else stored.call)
    if stored is None:
        if call.token or call.arguments == NULL:
            return None, None
        change.partition.check_room()  # a plain job is about to get a record
        return None, Status(call)
    owned = stored.owned
    if owned is not None and owned.stage == "posting" and owned.token == call.token:
        return stored, as_produced(change, stored, "")  # the worker is quicker than the queue's answer
    is_current = stored.call.token == call.token and stored.phase != "held"
    return stored, stored if is_current else None


def _plain(call: TaskCall | None) -> Status | None:
    """Return the status of a job that has only its message, if the caller has sent that message along."""
    return None if call is None else Status(call)


def _may_change(status: Status, delivery: Delivery) -> bool:
    """Whether a delivery is the one that has begun last, or a later one."""
    return status.holder is None or status.holder[2] == delivery.id or status.holder[:2] < delivery.rank


def _held_by(status: Status, delivery: Delivery) -> Status:
    """Return the status of a job that this delivery has begun."""
    return replace(status, has_begun=True, holder=(*delivery.rank, delivery.id))


def _with_steps(status: Status, trace: tuple[str, str] | None, baggage: str = "") -> Status:
    """Return the status of a job that gets a history, and so an owner."""
    owned = owned_of(status)
    if not owned.trace:
        owned = replace(owned, trace=trace, baggage=baggage)
    return replace(status, has_steps=True, owned=owned)


# --- beginning ------------------------------------------------------------------------------------------


def begin(change: Change, command: Begin) -> Answer:
    """Decide whether a delivery runs. If it does not, the answer is Unknown, Overtaken or the
    job's status.
    """
    delivery = command.delivery
    if note := take_note(change, request_note_key(delivery.id)):
        return note
    stored, status = _status_for(change, delivery)
    if status is None and stored is None and delivery.is_redriven:
        raise InvalidRequest(
            reason=f"job {command.job} is forgotten, and cannot run again; enqueue a new one"
        )
    if status is None:
        return Unknown()
    if owned_of(status).application is not None:
        return Later()
    if _is_new_redrive(stored, delivery):
        apply_again(change, status, "redrive", Request(delivery.id))
        stored, status = _status_for(change, delivery)
        if status is None or is_undecided(status):
            return Later()

    if status.phase != "open":
        return described(status if status is stored else save(change, status))
    if status.holder is not None and status.holder[:2] > delivery.rank:
        return Overtaken()
    # A repeat of the command may come while the body runs, and must not end the job.
    if status.cancel_ms is not None and not _is_own(status, delivery):
        return described(end(change, cancelled(status, change.now_ms, may_have_run=command.may_have_run)))
    if has_expired(status.call, change.now_ms) and not delivery.is_redriven and not _is_own(status, delivery):
        return described(end(change, status.ended("expired", change.now_ms)))

    if not status.is_plain or command.is_graceful:
        status = with_owned(status, is_graceful=command.is_graceful)
    if (status.owned is not None or command.stores_start) and not _is_own(status, delivery):
        stored = save(change, _held_by(_without_unbegun_attempts(change, status, command), delivery))
    return Admitted(stored and without_values(stored), Steps.of(change, status).page(status, 0))


def _is_own(status: Status, delivery: Delivery) -> bool:
    return status.holder is not None and status.holder[2] == delivery.id


def _is_new_redrive(stored: Status | None, delivery: Delivery) -> bool:
    """Whether a delivery is of a dead letter that was redriven after its job had failed."""
    if not delivery.is_redriven or stored is None:
        return delivery.is_redriven
    if stored.phase not in ("failing", "failed") or _is_own(stored, delivery):
        return False
    if stored.phase == "failing" and stored.holder is not None:
        was_redriven, attempt, _ = stored.holder
        return not (was_redriven and attempt < delivery.attempt)  # or its worker died before it said so
    return True


def _without_unbegun_attempts(change: Change, status: Status, command: Begin) -> Status:
    """Take off the attempts that the queue has counted for workers that died before they began the job (rule
    Q6).
    """
    call = status.call
    lost = command.delivery.attempt - 1
    since_ms = command.starts_stored_since_ms
    if since_ms is None or status.holder is not None or status.attempts > status.earlier_attempts:
        return status
    if not status.has_owned_message:
        may_be_forgotten = change.now_ms >= remembered_ms(call)
        if may_be_forgotten or max(call.enqueued_ms, call.due_ms or 0) <= since_ms:
            return status
    return replace(status, unbegun_attempts=lost, earlier_attempts=status.earlier_attempts - lost)


# --- steps ----------------------------------------------------------------------------------------------


def store(change: Change, command: Store) -> Answer:
    """Add entries to the history, if this delivery still has the job. Without entries, only check that."""
    delivery = command.delivery
    entries = command.entries
    stored, status = _status_for(change, delivery)
    if status is None or status.phase != "open":
        return Overtaken()
    if command.takes_over and (status.holder is None or status.holder[:2] <= delivery.rank):
        stored = status = save(change, _held_by(status, delivery))
    if not _may_change(status, delivery):
        return Overtaken()
    goes_on = not entries or any(entry.kind == "jobs" and entry.state == "waiting" for entry in entries)
    if goes_on and status.cancel_ms is not None:  # a result that it has computed is still worth keeping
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
        if (status := _with_steps(_held_by(status, delivery), delivery.trace, delivery.baggage)) != stored:
            save(change, status)
    if command.cancels and (children := steps.children(command.cancels)):
        status = save(change, with_uncancelled(status, children))
    return steps.page(status, command.seen)


def _is_repeat(steps: Steps, command: Store) -> bool:
    """Whether the history has the entries of this command already."""
    delivery, _, number = steps.head.last_store.rpartition(":")
    return delivery == command.delivery.id and (command.number or command.seen) <= int(number)


def read_steps(change: Change, command: ReadSteps) -> Answer:
    """Return a page of a job's history."""
    status = load(change, command.job)
    if status is None:
        return Unknown()
    return Steps.of(change, status).page(status, command.start, command.value_bytes_max)


def import_steps(change: Change, command: Import) -> Answer:
    """Add what a released SDK has stored to a job's history."""
    status = load(change, command.job) or _plain(command.call)
    if status is None:
        return Unknown()
    if status.owned is None:
        _require_use(change, status.call)
    steps = Steps.of(change, status)
    if command.entries and steps.head.generation > command.generation:
        return Done()
    if command.dropped:
        steps.drop(command.dropped)
        steps.save()
    if command.entries:
        status = _appended(change, status, command.entries, None)
    if status.owned is not None or status.has_steps:
        has_missed_signal = command.wakes is not None and command.wakes != steps.head.wakes
        is_left = owned_of(status).has_released_steps and (has_missed_signal or not command.is_last)
        status = with_owned(status, has_released_steps=is_left)
        (end if status.is_final else save)(change, status)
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
    return _with_steps(status, delivery.trace, delivery.baggage)


def suspend(change: Change, command: Suspend) -> Answer:
    """Let a job wait without a message. It goes on at once if its pass has missed a signal or a
    child's end.
    """
    delivery = command.delivery
    pause = command.pause
    outcome = command.outcome
    _, status = _status_for(change, delivery)
    if status is None:
        return Done()
    if status.phase != "open" or not _may_change(status, delivery):
        return Overtaken()
    change.require("send", status.call)
    status = _with_steps(status, delivery.trace, delivery.baggage)
    if outcome.entries:
        status = _appended(change, status, outcome.entries, None)
    status = replace(status, progress=outcome.progress or status.progress)
    if status.cancel_ms is not None:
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
    if owned_of(status).undoing == "asked":
        status = to_be_produced(change, with_owned(status, undoing="resumed"))
    elif head.wakes > pause.seen or (wake_ms is not None and wake_ms <= change.now_ms):
        status = to_be_produced(change, status)
    else:
        status = replace(status, call=replace(status.call, pause=pause))
        status = steps.moved_into(status if wake_ms is None else planned(change, status, wake_ms))
    save(change, status)
    return Done()


def continue_as(change: Change, command: Continue) -> Answer:
    """Give a job a new run. It keeps its record, and so its id, its unique key and its watchers."""
    delivery = command.delivery
    successor = command.successor
    check_call(successor)
    _, status = _status_for(change, delivery)
    if status is None:
        return Done()
    if status.phase != "open" or not _may_change(status, delivery):
        return Overtaken()
    has_missed_signal = Steps.of(change, status).head.signals > command.seen_signals
    if has_missed_signal or status.cancel_ms is not None or owned_of(status).undoing:
        at_once = Pause("sleep", "", change.now_ms, change.now_ms, 0, "")
        return suspend(change, Suspend(command.job, delivery, at_once, command.outcome))

    change.require("start", successor)
    status = _with_steps(status, delivery.trace, delivery.baggage)
    steps = Steps.of(change, status)
    steps.append(entry for entry in command.outcome.entries if entry.kind == "message")
    status = with_uncancelled(status, steps.children())  # nobody waits for them any more
    steps.begin_new_run(command.signals)
    steps.save()
    owned = replace(
        owned_of(status),
        home=change.partition.home,
        has_groups=False,
        has_released_steps=False,
        is_graceful=command.is_graceful,
    )
    call = _next_run(status.call, successor, change.now_ms)
    fresh = Status(call, is_adopted=status.is_adopted, has_steps=True, owned=owned)
    save(change, planned(change, without_message(fresh, call, discards=False), call.due_ms))
    return Done()


def _next_run(call: TaskCall, successor: TaskCall, now_ms: int) -> TaskCall:
    """Return a job's call with the task, the arguments and the options of its successor."""
    shift_ms = now_ms - successor.enqueued_ms  # a delay counts from now, by the owner's clock
    due_ms = now_ms if successor.due_ms is None else successor.due_ms + shift_ms
    return replace(
        call,
        task=successor.task,
        lane=successor.lane,
        arguments=successor.arguments,
        is_strict=successor.is_strict,
        notes=successor.notes,
        priority=successor.priority,
        fair=successor.fair,
        keep_ms=successor.keep_ms,
        expires_ms=None if successor.expires_ms is None else successor.expires_ms + shift_ms,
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
    if len(command.value) > VALUE_BYTES_MAX:
        raise RecordTooLarge(size_bytes=len(command.value), limit_bytes=VALUE_BYTES_MAX)
    stored = load(change, command.job)
    status = stored or _plain(command.call)
    if status is None or status.is_forgotten(change.now_ms):
        return Unknown()
    if is_undecided(status):
        return Later()

    steps = Steps.of(change, status)
    channels = Channels(steps)
    if (earlier := channels.earlier_answer(command)) is not None:
        return earlier
    if status.is_final:
        raise InvalidRequest(reason=f"the message comes too late: job {command.job} is {View(status).state}")
    change.require("send", status.call)
    change.partition.check_room()
    change.partition.check_space(len(command.value), "follow-ups")
    is_awaited = status.call.pause is not None and command.channel in status.call.pause.channels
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
    if (status := load(change, command.job)) is None:
        return Peeked(change.now_ms)
    return Peeked(change.now_ms, Channels(Steps.of(change, status)).peek(command.channel, command.after))


def signal(change: Change, command: Signal) -> Answer:
    """Store a signal and wake the job, unless an earlier signal of that name or the wait's deadline came
    first.
    """
    name = command.name
    value = command.value
    if len(value) > VALUE_BYTES_MAX:
        raise RecordTooLarge(size_bytes=len(value), limit_bytes=VALUE_BYTES_MAX)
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
    may_be_missed = (
        status.has_released_message and status.phase in ("open", "failed") and not status.is_suspended
    )
    released_call = without_values(status).call if may_be_missed else None
    if known is not None and known.state == "sent":
        return Signalled(known.digest == digest_of(value), released_call)
    is_late = known is not None and known.until_ms is not None and known.until_ms <= change.now_ms
    if status.is_final or is_late or (known is not None and known.state == "timed_out"):
        if status.is_final:
            return Refused.of(late_signal(name, f"job {command.job} is {View(status).state}"))
        return Refused.of(late_signal(name))
    if steps.head.signals >= STEPS_MAX or steps.head.size_bytes + len(value) > HISTORY_BYTES_MAX:
        raise InvalidRequest(reason=f"job {command.job} has as many signals, or bytes of steps, as it may")
    change.partition.check_room()
    change.partition.check_space(len(value), "follow-ups")

    steps.head.has_unshared_signal = True
    steps.append([Entry(name, "sent", change.now_ms, "signal", value=value)])
    steps.save()
    status = woken(change, _with_steps(status, command.trace))
    if status != stored:
        save(change, status)
    return Signalled(True, released_call, is_new=True)


# --- finishing ------------------------------------------------------------------------------------------


def finish(change: Change, command: Finish) -> Answer:
    """Store the end of an attempt. The answer is Overtaken, the job's status, or Unknown if the delivery's
    message does not count any more.
    """
    delivery = command.delivery
    outcome = command.outcome
    stored, status = _status_for(change, delivery)
    if status is None:
        return Unknown()
    if status.is_final:
        return described(status)
    if outcome.is_fenced and not _may_change(status, delivery):
        return Overtaken()

    change.partition.check_space(len(status.call.arguments) + len(outcome.result), "results")
    if outcome.entries:
        status = _appended(change, status, outcome.entries, delivery)
    status = after_attempt(status, outcome, delivery.attempt)
    if status.is_final:
        return described(end(change, status))
    if owned_of(status).undoing == "asked" and outcome.kind in ("error", "fail"):
        save(change, with_last_pass(change, status, discards=False))
        return Unknown()
    if (replaced := with_waiting_edit(change, status)) is not status:
        save(change, replaced)
        return Unknown()
    return described(status if status == stored else save(change, status))
