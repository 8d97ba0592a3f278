"""`decide`, the one function that decides every change of a job, and the inputs that come from the owner
itself.

An input is a command, a record that is due (`Tick`), or the outcome of an effect (`Performed`). Deciding it
uses no clock, randomness or I/O besides what the `Change` offers. An input that raises leaves no write.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from millpond._jobs.backend_types import Withdrawal
from millpond._jobs.call import check_call, is_id
from millpond._jobs.delays import is_delayed_by_clock_ahead
from millpond._jobs.output.stored import OUTPUT
from millpond._jobs.owner import (
    batches,
    catalog,
    erasing,
    finalizing,
    ordering,
    output,
    pausing,
    running,
    starting,
    unique,
)
from millpond._jobs.owner import commands as c
from millpond._jobs.owner.change import Change, Cold, Rights, allow_all
from millpond._jobs.owner.commands import Answer, Command, Later, Refused, Sighting
from millpond._jobs.owner.effects import (
    CANCELLED_TOGETHER,
    Discard,
    Effect,
    Find,
    Produce,
    Send,
    Withdraw,
    counts_for,
    effects_of,
    joining,
    message_name,
    timer_of,
)
from millpond._jobs.owner.records import (
    HEAD,
    as_produced,
    is_restored,
    load,
    may_be_scheduled,
    owned_of,
    resumed,
    save,
    to_be_produced,
    with_owned,
    without_message,
    without_watcher,
    woken,
)
from millpond._jobs.owner.steps import Steps
from millpond._jobs.ownership import Request
from millpond._jobs.status import JOB, Failure, Status, remembered_ms
from millpond.wire.clocks import is_ahead
from millpond.wire.errors import InvalidRequest, MillpondError, RecordTooLarge
from millpond.wire.jobs import FIFO

LOCAL_ROUNDS_MAX: Final = 16
LOCAL_BYTES_MAX: Final = 1 << 20
"""Commands for the same partition are decided within the change that makes them, up to these bounds."""


class Produced(NamedTuple):
    """The outcome of `Produce`: the queue has the message, at this place."""

    place: str


class Unsure(NamedTuple):
    """The outcome of `Produce` if it is not known whether the queue has the message."""


class Searched(NamedTuple):
    """The outcome of `Find` and `Withdraw`: where the message is, and what the withdrawal has done to it."""

    sighting: Sighting | None
    withdrawal: Withdrawal | None = None


Outcome: TypeAlias = Answer | Produced | Unsure | Searched


class Performed(NamedTuple):
    """The outcome of an effect of the record with this key."""

    key: str
    effect: Effect
    outcome: Outcome


class Tick(NamedTuple):
    """The record with this key is due."""

    key: str
    is_by_clock_ahead: bool = False
    """Whether the record is due because its wait has lasted `wait_begun_ahead_ms`, although the stored time
    has not come (rule S5).
    """


Input: TypeAlias = Command | Performed | Tick


def decide(change: Change, given: Input, rights: Rights = allow_all) -> Answer:
    """Decide a command, and the commands that follow from it within the partition. An error is an answer, and
    leaves no write. Raises Cold.
    """
    savepoint = change.savepoint
    try:
        if not isinstance(given, (Performed, Tick)):
            _check(given, change.value_bytes_max)
        answer = _decide_one(change, given, rights)
        has_decided_more = change.savepoint > savepoint and _decide_local_effects(change, savepoint)
        if has_decided_more and isinstance(answer, Later):  # what the command waits for may be done now
            answer = _decide_one(change, given, rights)
    except Cold:
        change.roll_back(savepoint)
        raise
    except MillpondError as error:
        change.roll_back(savepoint)
        return Refused.of(error)
    except (ValueError, OverflowError, RecursionError) as error:
        # Any writer of the topic can corrupt a record.
        change.roll_back(savepoint)
        return Refused.of(
            InvalidRequest(reason=f"the command or the record of {given.key} is not valid: {error}")
        )
    return answer


def _decide_one(change: Change, given: Input, rights: Rights) -> Answer:
    change.require = rights
    try:
        return _HANDLERS[type(given)](change, given) or c.Done()
    finally:
        change.require = allow_all


def _check(command: Command, bytes_max: int) -> None:
    """Raise ValueError unless a command is about one job with a valid id and queue."""
    delivery = getattr(command, "delivery", None)
    call = getattr(delivery or command, "call", None)
    if not is_id(command.job):
        raise ValueError("it names no job")
    if call is not None:
        check_call(call, bytes_max)
        # An `Offer` brings the applicant's call to the job that has the key.
        if call.id != command.job and not isinstance(command, c.Offer):
            raise ValueError("it names two jobs")


def _decide_local_effects(change: Change, savepoint: int) -> bool:
    """Decide the outgoing commands that stay in this partition. Returns whether there were any."""
    has_decided = False
    for _ in range(LOCAL_ROUNDS_MAX):
        keys = change.keys_since(savepoint)
        savepoint = change.savepoint
        for key in keys:
            for effect in change.written[key].effects:
                if isinstance(effect, Send) and _is_local(change, effect):
                    has_decided |= _decide_locally(change, key, effect)
        if change.savepoint == savepoint:
            break
    return has_decided


def _is_local(change: Change, effect: Send) -> bool:
    """Whether an effect is a single command for this partition."""
    return len(effect.commands) == 1 and change.partition.is_local(effect.commands[0].key)


def _decide_locally(change: Change, key: str, effect: Send) -> bool:
    """Decide the command of an effect of the record `key`, and store its outcome. Returns False if the effect
    stays, to be performed after the commit.
    """
    if change.size_bytes > LOCAL_BYTES_MAX:
        return False
    savepoint = change.savepoint
    try:
        _check(effect.commands[0], change.value_bytes_max)
        answer = _decide_one(change, effect.commands[0], allow_all)
    except (MillpondError, ValueError, Cold):  # the effect stays, and is sent as to any other owner
        change.roll_back(savepoint)
        return False
    has_claim = isinstance(answer, c.Occupied) and answer.claim is not None
    if has_claim or isinstance(answer, (Later, c.Unchecked)):  # `performing` takes the further steps
        return False
    _performed(change, Performed(key, effect, answer))
    return True


def effects_for(change: Change, key: str) -> Sequence[Effect]:
    """Return what is to be done now for the record with this key. Raises Cold and ValueError."""
    if key in change.written:
        return change.written[key].effects
    if key.startswith(FIFO):
        return ordering.effects_of_fifo(change, key, is_check=False)
    if not key.startswith(JOB):
        return []
    status = load(change, key.removeprefix(JOB))
    if status is None:
        return []
    effects, _ = effects_of(change, status)
    return effects


def checks_for(change: Change, key: str) -> list[Effect]:
    """Return the questions that show whether a job still has what it waits for (rules J6, J7 and J21).
    Raises Cold and ValueError.
    """
    if key.startswith(FIFO):
        return ordering.effects_of_fifo(change, key, is_check=True)
    status = load(change, key.removeprefix(JOB))
    if status is None:
        return []
    if (status.awaited_fifo or status.keeps_place) and (ticket := owned_of(status).ticket):
        return [joining(status.call, ticket)]
    if status.is_final:
        return []
    if status.has_message:
        return [Find(message_name(status), status.stamp)]
    return batches.checks_of(change, status)


# --- the owner's own inputs -----------------------------------------------------------------------------


def _tick(change: Change, tick: Tick) -> None:
    """Wake or expire a job whose time has come, or clean up a history or an output."""
    if tick.key.startswith(OUTPUT):
        output.handle_timer(change, tick.key)
        return
    if tick.key.startswith(HEAD):
        Steps(change, "", tick.key.removeprefix(HEAD)).handle_timer()
        return
    status = load(change, tick.key.removeprefix(JOB)) if tick.key.startswith(JOB) else None
    if status is None or status.owned is None:
        return
    if status.is_final:
        return
    if timer_of(status, status.owned) > change.now_ms:
        if tick.is_by_clock_ahead:
            _end_wait_begun_ahead(change, status)
        return
    if status.has_early_message:
        _give_up_early_message(change, status)
    elif status.has_message:  # the only timer of such a job is its time to live
        finalizing.end_unbegun(change, status.ended("expired", change.now_ms))
    elif status.awaited_fifo:  # as above
        if not finalizing.is_undecided(status):  # later jobs of its request rely on its joining (rule J21)
            finalizing.end(change, status.ended("expired", change.now_ms))
    elif status.is_suspended:
        save(change, woken(change, status))
    else:
        save(change, to_be_produced(change, status))


def _give_up_early_message(change: Change, status: Status) -> None:
    """Let a job wait for its turn without a message, or give it a new one if it has its turn (rule J30)."""
    save(change, to_be_produced(change, without_message(status, status.call, discards=True)))


def wait_begun_ahead_ms(change: Change, key: str) -> int | None:
    """Return the length of a job's sleep or delay, if it was stored while the clock was ahead (rule S5)."""
    if not key.startswith(JOB):
        return None
    status = load(change, key.removeprefix(JOB))
    if status is None:
        return None
    return _wait_begun_ahead_ms(status, change.now_ms)


def _wait_begun_ahead_ms(status: Status, now_ms: int) -> int | None:
    wake_ms = owned_of(status).wake_ms
    if status.is_final or wake_ms is None:
        return None
    call = status.call
    if call.pause is not None:
        lengths = [length_ms for start_ms, length_ms in call.pause.timers if is_ahead(start_ms, now_ms)]
        return min(lengths, default=None)
    stored_ms = status.finished_ms or 0  # `records.save` sets it to at least the time of this version
    if status.has_early_message:
        return ordering.EARLY_MS if is_ahead(stored_ms, now_ms) else None
    if not (is_ahead(stored_ms, now_ms) and is_delayed_by_clock_ahead(call, wake_ms, now_ms)):
        return None
    return max(wake_ms - stored_ms, (call.due_ms or 0) - call.enqueued_ms)


def _end_wait_begun_ahead(change: Change, status: Status) -> None:
    """Give a job its message now, since its wait has lasted long enough by the monotonic clock (rule S5)."""
    waited_ms = _wait_begun_ahead_ms(status, change.now_ms)
    if waited_ms is None:
        return
    if status.is_suspended:  # its pass ends the waits that have lasted their time
        call = replace(resumed(status.call, change.now_ms), waited_ms=waited_ms)
        status = without_message(status, call, discards=True)
    # `save` never moves `finished_ms` back, so the time of the wrong clock has to go here.
    save(change, to_be_produced(change, replace(status, finished_ms=None)))


def _performed(change: Change, performed: Performed) -> None:
    """Store the outcome of an effect, unless the job has changed so that it no longer matters."""
    key, effect, outcome = performed
    if isinstance(effect, Send) and isinstance(turn := effect.commands[0], c.Turn):
        ordering.turn_answered(change, key, turn, outcome)
        return
    status = load(change, key.removeprefix(JOB))
    if status is None:
        return
    owned = owned_of(status)
    match effect:
        case Produce() if owned.stage == "posting" and owned.token == effect.message.key:
            _after_produce(change, status, outcome)
        case Produce() if status.has_early_message and owned.token == effect.message.key:
            if isinstance(outcome, Produced):  # any place ends the effect, and only brokers name one
                save(change, with_owned(status, place=outcome.place or "unnamed"))
            else:
                _give_up_early_message(change, status)
        case Produce() if isinstance(outcome, Produced) and _lacks_place(status, effect, outcome):
            save(change, with_owned(status, place=outcome.place))
        case Discard() if effect.message in owned.stale:
            stale = tuple(message for message in owned.stale if message != effect.message)
            save(change, with_owned(status, stale=stale))
        case Withdraw() if isinstance(outcome, Searched):
            _after_withdrawal(change, status, effect, outcome)
        case Find() if isinstance(outcome, Searched):
            _after_search(change, status, effect, outcome.sighting)
        case Send() if not isinstance(outcome, (Produced, Unsure, Searched)):
            _after_send(change, status, effect, outcome)


def _lacks_place(status: Status, request: Produce, outcome: Produced) -> bool:
    """Whether a worker has begun a job before its queue's answer said where the message is."""
    if status.is_final:
        return False
    owned = owned_of(status)
    return owned.token == request.message.key and owned.place != outcome.place


def _after_produce(change: Change, status: Status, outcome: Outcome) -> None:
    if isinstance(outcome, Produced):
        save(change, as_produced(change, status, outcome.place))
    elif isinstance(outcome, Refused) and owned_of(status).is_refusable:
        starting.refuse(change, status, outcome)
    elif isinstance(outcome, Refused):  # the topic of its queue is missing, or takes only smaller records
        if status.is_final:
            finalizing.end(change, status)
        elif outcome.code == RecordTooLarge.code:
            failure = Failure(0, RecordTooLarge.__name__, outcome.message, "", change.now_ms)
            finalizing.end(change, status.with_error(failure).ended("failed", change.now_ms))
        elif not is_restored(change, status):
            finalizing.end(change, status.ended("expired", change.now_ms))
    else:  # the message may have arrived, so the next one must not have the same key
        save(change, to_be_produced(change, status))


def _after_search(change: Change, status: Status, effect: Find, sighting: Sighting | None) -> None:
    """Bring a job in line with what its queue has said, unless the job has changed since (rule J7)."""
    if status.is_final or status.stamp != effect.stamp:
        return
    if sighting is None and may_be_scheduled(status):  # the message is not lost, only not due yet
        return
    finalizing.reconciled(change, status, sighting)


def _after_withdrawal(change: Change, status: Status, effect: Withdraw, outcome: Searched) -> None:
    """End a job that is being cancelled, or note that its worker has not stopped yet."""
    sighting, withdrawal = outcome
    key = effect.message.key
    if withdrawal is None or status.is_final:
        return
    if status.call.message_key != key:  # the job has another message by now
        return

    job = status.call.id
    if withdrawal.is_cancelled:
        finalizing.withdrawn(change, c.Withdrawn(job, key, withdrawal.may_have_run))
    elif sighting is None or sighting.place == "settled":
        is_still_scheduled = sighting is None and may_be_scheduled(status)
        may_have_run = withdrawal.may_have_run and not is_still_scheduled
        finalizing.withdrawn(change, c.Withdrawn(job, key, may_have_run))
    elif sighting.place == "dead" and status.stamp == effect.stamp:
        finalizing.reconciled(change, status, sighting)
    elif not status.is_cancel_told:
        save(change, replace(status, is_cancel_told=True))


def _after_send(change: Change, status: Status, effect: Send, answer: Answer) -> None:
    """Store the answer of another owner, so that the effect is no longer derived."""
    owned = owned_of(status)
    command = effect.commands[0]
    if isinstance(command, c.Watch):
        if isinstance(answer, c.Unknown):
            batches.member_missing(change, status, command, was_sent=effect.was_sent)
        return
    if effect not in effects_for(
        change, JOB + status.call.id
    ):  # the job has changed since the command was sent
        return
    match command:
        case c.Take() | c.Offer() if owned.application is not None:
            starting.application_answered(change, status, owned.application, answer)
        case _ if isinstance(answer, Refused):  # accepted work waits until its target has room
            return
        case c.Free():
            save(change, with_owned(status, grant=""))
        case c.Join() if isinstance(answer, c.Unknown):
            ordering.join_rejected(change, status)
        case c.Join() | c.Leave() | c.Reclaim():
            save(change, ordering.after_answer(status, command))
        case c.MemberEnded():
            save(change, without_watcher(status, command.watcher))
        case c.Cancel():
            first, *uncancelled = owned.uncancelled
            next_start = first.start + CANCELLED_TOGETHER
            if next_start < first.size:
                uncancelled.insert(0, replace(first, start=next_start))
            save(change, with_owned(status, uncancelled=tuple(uncancelled)))
        case c.Enqueue():
            starting.edit_handed_over(change, status, command, answer)


# --- small commands -------------------------------------------------------------------------------------


def _watch(change: Change, command: c.Watch) -> Answer:
    """Add a watcher. The answer is Accepted if another job stands for this one, and Unknown if none does."""
    status = load(change, command.job)
    if status is None:
        return starting.recall(change, c.Recall(command.job, command.enqueued_ms))
    if finalizing.is_undecided(status):
        return c.Watched("unfinished")
    has_ended = counts_for(status, command.watcher)
    if not has_ended and status.is_forgotten(change.now_ms):
        return c.Unknown()
    runs_again = starting.watch(change, status, command.watcher)
    if has_ended and not runs_again:
        return c.Watched("ended")
    return c.Watched("unfinished")


def _open_claim(change: Change, command: c.OpenClaim) -> None:
    """Store the status of a legacy SDK's job that so far has only its unique key. Without a status, an
    applicant would take the key from a job that is about to run (rule J9).
    """
    could_be_forgotten = change.now_ms >= remembered_ms(command.call)
    if not (could_be_forgotten or change.has(command.key)):
        save(change, Status(command.call))


def _keep(change: Change, command: c.Keep) -> None:
    """Write an ended job's record again, which renews its time to live."""
    status = load(change, command.job)
    if status is not None and status.is_final:
        save(change, status)


def _report(change: Change, command: c.Report) -> Answer:
    """As `finalizing.report`, and open a failed job again whose dead letter was redriven."""
    status = load(change, command.job)
    if status is None or not _reports_redrive(command, status):
        return finalizing.report(change, command)
    request = Request(f"{command.job}:{command.stamp}")  # all reports of one redrive share this id
    if note := starting.take_note(change, starting.request_note_key(request.id)):
        return note
    if not finalizing.is_undecided(status):
        starting.apply_again(change, status, "redrive", request)
    if status.call.is_unique:  # another job may have its key
        return Later()
    return c.Done()


def _reports_redrive(report: c.Report, status: Status) -> bool:
    """Whether a reader has seen the message of a failed job back in its queue."""
    if status.phase != "failed" or status.stamp != report.stamp:
        return False
    return report.sighting is not None and report.sighting.place not in ("dead", "settled")


_HANDLERS: Final[dict[type, Callable[[Change, Any], Answer | None]]] = {
    c.Enqueue: starting.enqueue,
    c.Retry: starting.retry,
    c.Offer: starting.offer,
    c.OpenClaim: _open_claim,
    c.Recall: starting.recall,
    c.Take: unique.take,
    c.Free: unique.free,
    c.Join: ordering.join,
    c.Leave: ordering.leave,
    c.Reclaim: ordering.reclaim,
    c.Turn: ordering.turn,
    c.SetPaused: pausing.set_paused,
    c.Skip: pausing.skip,
    c.ListPaused: pausing.list_paused,
    c.Erase: erasing.erase,
    c.Rewrite: erasing.rewrite,
    c.Begin: running.begin,
    c.Store: running.store,
    c.Emit: running.emit,
    c.ReadSteps: running.read_steps,
    c.Import: running.import_steps,
    c.Suspend: running.suspend,
    c.Continue: running.continue_as,
    c.Signal: running.signal,
    c.Message: running.message,
    c.Peek: running.peek,
    c.HandOver: running.hand_over,
    c.Finish: running.finish,
    c.Declare: finalizing.declare,
    c.Cancel: finalizing.cancel,
    c.Withdrawn: finalizing.withdrawn,
    c.Report: _report,
    c.Keep: _keep,
    c.Hold: batches.hold,
    c.MemberEnded: batches.member_ended,
    c.ReadMembers: batches.read_members,
    c.Wake: batches.wake,
    c.Watch: _watch,
    c.CountJobs: catalog.count_jobs,
    c.ListJobs: catalog.list_jobs,
    c.Flush: lambda _change, _command: None,  # the host puts it off
    Tick: _tick,
    Performed: _performed,
}
