"""How a job starts or starts again: its id, its unique key, `debounce`, a retry and a redrive (rule J5).

A job that needs a unique key is stored first, with an `Application`, and cannot run yet. Its command gets the
answer `Later` meanwhile. If another job turns out to stand for the call, the record is deleted. A *note*,
which is a key of its own, then keeps the answer until the command is decided again.
"""

from __future__ import annotations

import zlib
from typing import Final, Literal

from msgspec.structs import replace

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.identity import id_conflict, is_of_other_task, mismatch_of
from millpond._jobs.owner.batches import waiting_again
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import (
    Accepted,
    Answer,
    Enqueue,
    Free,
    Later,
    Occupied,
    Offer,
    Recall,
    Refused,
    Retry,
    Take,
    Taken,
    Unchecked,
    Unknown,
    Vacated,
    decode_answer,
)
from millpond._jobs.owner.effects import Edit, edit_key, edit_of, message_name, next_question, owed_effects
from millpond._jobs.owner.finalizing import end, is_undecided, is_void
from millpond._jobs.owner.records import (
    described,
    load,
    may_be_scheduled,
    owned_of,
    planned,
    save,
    to_be_produced,
    with_owned,
    with_watcher,
    without_message,
    without_ticket,
    woken,
)
from millpond._jobs.owner.steps import Steps
from millpond._jobs.owner.unique import free, has_overlapped, take
from millpond._jobs.ownership import Application, Owned, Request, Ticket, Watcher
from millpond._jobs.status import DONE_MS_MIN, JOB, Status, cancelled
from millpond.wire.errors import InvalidRequest
from millpond.wire.jobs import NO_MESSAGE
from millpond.wire.needs import Need

RESENT_MS: Final = 600_000
"""How long a note stays if only the call's own caller can send the command again."""


# --- notes ----------------------------------------------------------------------------------------------


def stored_note_key(job: str, enqueued_ms: int) -> str:
    """Return the key of the note that says which job stands for a stored call."""
    return f"note:{enqueued_ms}:{job}"


def _note_key(call: TaskCall, request: Request) -> str:
    if not request.is_stored or request.is_edit:
        return request_note_key(request.id)
    key = stored_note_key(call.id, call.enqueued_ms)
    if request.is_named and call.is_debounced:  # two such calls may have the same id and millisecond
        return f"{key}:{zlib.crc32(call.arguments)}"
    return key


def request_note_key(request: str) -> str:
    """Return the key of the answer to one request."""
    return f"note:{request}"


def take_note(change: Change, key: str, *, keeps: bool = False) -> Answer | None:
    """Return the answer in a note, if there is one. The note is deleted, unless the caller `keeps` it."""
    value = change.value(key)
    if value is None:
        return None
    if not keeps:
        change.delete(key)
    return decode_answer(value)


def _is_note_kept(call: TaskCall, request: Request) -> bool:
    """Whether a call's note has to stay after it was read. Without the note, a repeat of the call could run
    its task once more.
    """
    return request.is_stored or call.is_debounced


def _note(change: Change, call: TaskCall, request: Request, answer: Accepted) -> Accepted:
    """Store the answer to a call as its note, and return that answer."""
    ttl_ms = RESENT_MS
    if request.is_stored:
        ttl_ms = max(request.noted_ms, DONE_MS_MIN) + call.keep_ms
    change.write(_note_key(call, request), encode(answer), ttl_ms)
    return answer


def recall(change: Change, command: Recall) -> Answer:
    """Say which other job stands for a stored call."""
    return take_note(change, stored_note_key(command.job, command.enqueued_ms), keeps=True) or Unknown()


# --- enqueueing -----------------------------------------------------------------------------------------


def enqueue(change: Change, command: Enqueue) -> Answer:
    """Make a job, or find the one that stands for the call."""
    return _once_replaced(change, command.job, command.call, _enqueue(change, command))


def _once_replaced(change: Change, job: str, call: TaskCall | None, answer: Answer) -> Answer:
    """Put off the answer to a debounced call until the message that it has replaced has left its queue."""
    if call is None or not call.is_debounced:
        return answer
    if answer != Accepted(job):
        return answer
    status = load(change, job)
    if status is not None and owned_of(status).stale:
        return Later()
    return answer


def _enqueue(change: Change, command: Enqueue) -> Answer:
    call = command.call
    request = command.request
    change.require("start", call)
    status = load(change, call.id)
    is_own = status is not None and owned_of(status).request == request.id  # this request has made the job
    if status is not None and is_own and not call.is_debounced:  # so no note has another answer
        return Later() if is_undecided(status) else Accepted(call.id, is_new=True)
    earlier = _ticket_ahead(change, call, request)
    if request.after and earlier is None:
        return Unknown()
    # This precedes the notes, since the stored calls of two tasks may have the same id and millisecond.
    if status is not None and _has_other_task(status, call, request):
        if is_undecided(status):
            return Later()
        if not status.is_forgotten(change.now_ms):
            raise id_conflict(status.call, call)
    note = take_note(change, _note_key(call, request), keeps=_is_note_kept(call, request))
    if note := note or take_note(change, f"refusal:{request.id}"):
        return note
    if request.found:  # the note leads the watcher's checks to that job
        return _note(change, call, request, Accepted(request.found))

    if status is not None:
        if is_undecided(status):
            return Later()
        if is_own:
            return Accepted(call.id, is_new=True)
        if _has_later_edit(status, call, request):
            return _note(change, call, request, Accepted(call.id))
        is_late_edit = _is_late_edit(status, call, request)
        if not is_late_edit and _stands_for(change, status, call, request):
            return _found_by_id(change, status, call, request)
        # From here on, the new job replaces the record of an ended one.
        if not _is_ready_for_replacement(change, status):
            return Later()
        if is_late_edit:
            _note(change, call, request, Accepted(call.id))
            call = _after(status.call, call)
            request = replace(request, passes_depth=True)
        change.delete(edit_key(call.id))

    _check_room_for(change, call, request)
    _create(change, call, request)
    status = load(change, call.id) or Status(call)
    if request.after and earlier and earlier.state == "joining" and (ticket := owned_of(status).ticket):
        save(change, with_owned(status, ticket=replace(ticket, after=(request.after[0], earlier.id))))
    return Later() if is_undecided(status) else Accepted(call.id, is_new=True)


def _ticket_ahead(change: Change, call: TaskCall, request: Request) -> Ticket | None:
    """Return the ticket of the job in `request.after`, if the call is sure to join behind it (rule J21)."""
    if request.after is None:
        return None
    job, made_by = request.after
    predecessor = load(change, job)
    owned = None if predecessor is None else predecessor.owned
    # The job of another request may be ahead of that request's own predecessors.
    if owned is None or owned.request != made_by or owned.ticket is None:
        return None
    may_join_later = bool(call.key) or call.due_ms is not None
    return None if may_join_later and owned.ticket.state == "joining" else owned.ticket


def _is_ready_for_replacement(change: Change, status: Status) -> bool:
    """Whether an ended job has no effects left. One that has kept its place gives that up first, since the
    debounced call that replaces it does its work (rule J28).
    """
    if status.keeps_place:
        status = save(change, without_ticket(status))
    return status.owned is None or not owed_effects(status, status.owned)


def _has_other_task(status: Status, call: TaskCall, request: Request) -> bool:
    """Whether a caller has chosen the id of another task's job (rule J17). An edit was checked when its
    caller sent it.
    """
    return request.is_named and not request.is_edit and is_of_other_task(status.call, call)


def _check_room_for(change: Change, call: TaskCall, request: Request) -> None:
    """Raise TooManyKeys or StorageFull unless the partition takes this new job."""
    change.partition.check_room()
    need: Need = "new work"
    if request.passes_depth or call.is_follow_up:
        need = "follow-ups"
    change.partition.check_space(2 * len(call.arguments), need)  # for the record and the message


def _covers(known: TaskCall, call: TaskCall) -> bool:
    """Whether a known call is the same as `call`, or a later one. Then `call` brings nothing new."""
    if known.enqueued_ms == call.enqueued_ms:
        return known.arguments == call.arguments
    return known.enqueued_ms > call.enqueued_ms


def _has_later_edit(status: Status, call: TaskCall, request: Request) -> bool:
    """Whether a stored debounced call is older than the one that waits to replace the job with its id."""
    if not (call.is_debounced and request.is_stored):
        return False
    return (owned_of(status).edit_ms or 0) > call.enqueued_ms


def _is_late_edit(status: Status, call: TaskCall, request: Request) -> bool:
    """Whether a stored debounced call comes after the job of a later call with its id has ended."""
    if not (call.is_debounced and request.is_stored):
        return False
    if request.is_edit or not request.is_named or _has_other_task(status, call, request):
        return False
    return status.is_final and status.call.enqueued_ms > call.enqueued_ms


def _after(later: TaskCall, call: TaskCall) -> TaskCall:
    """Return `call` with the arguments of a `later` call, and a time just after that call.

    An older stored call must not bring its outdated arguments back. But it must not be dropped either: the
    later call's job may have begun before the data behind the older call were committed.
    """
    return replace(call, arguments=later.arguments, shape=later.shape, enqueued_ms=later.enqueued_ms + 1)


def _stands_for(change: Change, status: Status, call: TaskCall, request: Request) -> bool:
    """Whether the job that has a call's id stands for that call."""
    if not request.is_named:  # nobody else has this id
        return True
    if _has_other_task(status, call, request):  # that job is forgotten, so its id is free
        return False
    if call.is_debounced:
        is_over = status.is_final
    else:
        is_over = status.is_forgotten(change.now_ms)
    is_covered = request.is_stored and _covers(status.call, call)
    return not is_over or is_covered


def _found_by_id(change: Change, status: Status, call: TaskCall, request: Request) -> Answer:
    """Answer a call for which the job with the same id stands."""
    is_debounced_by_id = call.is_debounced and request.is_named
    if is_debounced_by_id and not status.is_final:
        change.partition.check_room()
        answer = _debounce(change, status, call, request) or Accepted(call.id)
        return _note(change, call, request, answer)
    if request.watcher is not None:
        watch(change, status, request.watcher)
    is_same_call = status.call.enqueued_ms == call.enqueued_ms
    accepted = Accepted(call.id)
    is_sent_again = request.is_stored and is_same_call and status.call.arguments == call.arguments
    if request.is_named and not (call.is_debounced or is_sent_again):
        accepted = Accepted(call.id, mismatch=mismatch_of(status, call))
    may_come_again = request.is_stored and request.is_named
    if may_come_again and not is_same_call:  # the job may be forgotten by then, so a note has to answer
        change.partition.check_room()
        _note(change, call, request, accepted)
    return accepted


def watch(change: Change, status: Status, watcher: Watcher) -> bool:
    """Make a job tell a watcher of its end. If the watcher is a new round of the job's parent, and the job
    has ended without a result, start the job again (rule J6). Returns whether the job was started again.
    """
    member = status.call.member
    is_child = member is not None and member.batch == watcher.member.batch
    is_new_round = is_child and watcher.round > owned_of(status).round
    watched = status
    if is_new_round:
        watched = with_owned(watched, round=watcher.round)
    watched = with_watcher(watched, watcher)
    has_no_result = status.is_final and status.phase != "done"
    if is_new_round and has_no_result:
        _start_again(change, watched, "retry", Request(change.new_id()))
        return True
    if watched is not status:
        if watched.awaited_fifo:  # it must not wait behind the parent that now waits for it
            watched = to_be_produced(change, watched)
        save(change, watched)
    return False


def _create(change: Change, call: TaskCall, request: Request) -> None:
    """Store the record of a new job."""
    watcher = request.watcher
    owned = Owned(
        request=request.id,
        home=change.partition.home,
        is_refusable=not request.passes_depth and change.partition.may_reject(call),
        trace=request.trace,
        baggage=request.baggage,
    )
    if watcher is not None:
        owned = replace(owned, watchers=(watcher,), round=watcher.round)
    status = Status(replace(call, token=NO_MESSAGE, claim=None), "held", owned=owned)
    if watcher is not None and is_void(change, call.id, watcher):
        end(change, cancelled(status, change.now_ms, may_have_run=False))
    elif call.key:
        application = Application("enqueue", request, call.former_keys)
        question = next_question(call, application)
        status = with_owned(status, stage="applying", application=application)
        if isinstance(question, Take) and change.partition.is_local(question.key):
            answer = take(change, question)
            if isinstance(answer, Taken):  # as for most calls; any other answer has changed nothing
                application_answered(change, status, application, answer)
                return
        save(change, status)
    else:
        save(change, planned(change, status, _wake_ms(change, call, request)))


def _wake_ms(change: Change, call: TaskCall, request: Request) -> int | None:
    """Return when a call is due by the owner's clock."""
    if call.due_ms is None or not request.sent_ms:
        return call.due_ms
    return change.now_ms + call.due_ms - request.sent_ms


def refuse(change: Change, status: Status, refusal: Refused) -> None:
    """Remove a new job whose queue has refused its message, and keep the error for its caller."""
    call = status.call
    owned = owned_of(status)
    change.delete(JOB + call.id)
    change.write(f"refusal:{owned.request}", encode(refusal), RESENT_MS)
    if owned.grant:
        # No record is left to send this command. So a key in another partition stays until its next
        # applicant finds that it names no job.
        command = Free(call.id, call.key, owned.grant, 0)
        if change.partition.is_local(command.key):
            free(change, command)


# --- debounce -------------------------------------------------------------------------------------------


def _is_replaceable(status: Status) -> bool:
    """Whether a job still waits, so that a debounced call can take its place."""
    call = status.call
    if not status.may_still_run or status.is_cancel_requested:
        return False
    if status.has_begun or status.has_steps:
        return False
    if call.is_fixed or call.is_continuation:  # it belongs to a batch
        return False
    return bool(call.token)  # the first delivery of a message without a token would not ask the owner


def _debounce(change: Change, status: Status, call: TaskCall, request: Request) -> Accepted | None:
    """Let an unfinished job stand for a debounced call. None: the call needs a job of its own.

    The call replaces a job that still waits. If the job cannot be replaced, and the two cannot exist side by
    side, the call is stored as an edit that waits for the job's end.
    """
    known = status.call
    edit_ms = owned_of(status).edit_ms or 0
    accepted = Accepted(known.id)
    is_replaceable = _is_replaceable(status)
    if not request.is_stored:  # it is the latest call, whatever the clocks of other callers have said
        call = replace(call, enqueued_ms=max(call.enqueued_ms, known.enqueued_ms + 1, edit_ms + 1))
    elif edit_ms > call.enqueued_ms:  # a later call waits already
        return accepted
    elif _covers(known, call):
        is_same_call = known.enqueued_ms == call.enqueued_ms
        if is_same_call or request.is_edit:
            return accepted
        if is_replaceable:  # the job has not begun, so it runs after this call too
            return accepted
        call = _after(known, call)

    if is_replaceable:
        save(change, _replaced(change, status, call, request))
        return accepted
    if not call.is_unique and call.id != known.id:
        return None
    edit_request = replace(
        request, id=change.new_id(), is_stored=True, is_edit=True, passes_depth=True, sent_ms=0
    )
    change.write(edit_key(known.id), encode(Edit(call, edit_request)))
    save(change, with_owned(status, edit_ms=call.enqueued_ms))
    return accepted


def _replaced(change: Change, status: Status, call: TaskCall, request: Request) -> Status:
    """Give a waiting job the arguments and the time of a call."""
    old = status.call
    change.delete(edit_key(old.id))
    call = replace(
        call, id=old.id, key=old.key, member=old.member, former_due_ms=old.former_due_ms, follows=old.follows
    )
    held = without_message(without_ticket(status), call, discards=True)
    fresh = Status(held.call, "held", is_adopted=held.is_adopted, owned=held.owned)
    fresh = with_owned(fresh, edit_ms=None, trace=request.trace, baggage=request.baggage)
    return planned(change, fresh, _wake_ms(change, call, request))


def with_waiting_edit(change: Change, status: Status) -> Status:
    """Let the edit that waits for a job replace it, now that the job waits for a retry."""
    if not status.has_waiting_edit or not _is_replaceable(status):
        return status
    edit = edit_of(change, status.call.id)
    return _replaced(change, status, edit.call, edit.request)


def edit_handed_over(change: Change, status: Status, command: Enqueue, answer: Answer) -> None:
    """Note that the edit of an ended job is enqueued, and which job it has got."""
    if status.is_final and owned_of(status).edit_ms == command.call.enqueued_ms:
        change.delete(edit_key(status.call.id))
        successor = answer.job if isinstance(answer, Accepted) else ""
        save(change, with_owned(status, edit_ms=None, successor=successor))


# --- unique keys ----------------------------------------------------------------------------------------


def offer(change: Change, command: Offer) -> Answer:
    """Say whether the job that a key names stands for another call."""
    return _once_replaced(change, command.job, command.call, _offer(change, command))


def _offer(change: Change, command: Offer) -> Answer:
    call = command.call
    request = command.request
    watched_key = request_note_key(f"watched:{request.id}")
    note = None
    if call is not None:
        note = take_note(change, _note_key(call, request), keeps=True)
    if note is None and request.watcher is not None:
        note = take_note(change, watched_key, keeps=True)
    if note is not None:
        return note

    status = load(change, command.job)
    if status is None or status.call.key != command.unique:
        return Vacated()
    if is_undecided(status):
        return Later()
    if status.is_final:
        return Vacated(status.finished_ms or 0)
    if status.has_message and status.stamp != command.seen:
        return Unchecked(message_name(status), status.stamp, may_be_scheduled(status))

    if call is None:
        if status.is_undoing and not request.skips_overlap:  # it will not do the call's work
            return Vacated(is_undoing=True)
        if request.watcher is not None:
            # The watcher will count this job's end. So a repeat of the offer has to get the same answer, also
            # if the job has ended by then.
            watch(change, status, request.watcher)
            change.write(watched_key, encode(Accepted(command.job)), RESENT_MS)
        return Accepted(command.job)
    accepted = _debounce(change, status, call, request)
    if accepted is None:
        return Vacated()
    return _note(change, call, request, accepted)


def application_answered(change: Change, status: Status, application: Application, answer: Answer) -> None:
    """Take the next step towards a unique key, after an answer of the key's owner or of the job that has the
    key.
    """
    former_keys = application.former_keys
    request = application.request
    freed_ms = answer.at_ms if isinstance(answer, Vacated) else 0
    if request.skips_overlap and has_overlapped(freed_ms, status.call.due_ms or 0, change.now_ms):
        answer = Accepted(status.call.id)  # the run is skipped
    if isinstance(answer, Vacated) and answer.is_undoing:
        status = replace(status, call=replace(status.call, follows=application.holder))
    elif isinstance(answer, Taken) and answer.follows:
        status = replace(status, call=replace(status.call, follows=answer.follows))
    match answer:
        case Occupied():
            application = replace(application, holder=answer.job, grant=answer.grant)
        case Taken() | Vacated() if former_keys:
            application = replace(application, former_keys=former_keys[1:], holder="", grant="")
        case Vacated():
            application = replace(application, holder="")
        case Taken():
            _start_with_key(change, with_owned(status, application=None, grant=answer.grant), application)
            return
        case Accepted() | Refused():
            _give_up_application(change, status, application, answer)
            return
        case _:
            return
    save(change, with_owned(status, application=application))


def _start_with_key(change: Change, status: Status, application: Application) -> None:
    if application.purpose == "enqueue":
        save(change, planned(change, status, _wake_ms(change, status.call, application.request)))
    else:
        _start_again(change, status, application.purpose, application.request)


def _give_up_application(
    change: Change, status: Status, application: Application, answer: Accepted | Refused
) -> None:
    """End an application whose key stays with another job, and keep the answer for the command that waits."""
    call = status.call
    request = application.request
    if application.purpose != "enqueue":
        error = InvalidRequest(reason=f"an unfinished job has the unique key of job {call.id}")
        change.write(request_note_key(request.id), encode(Refused.of(error)), RESENT_MS)
        save(change, with_owned(status, application=None))
    elif isinstance(answer, Refused):
        refuse(change, status, answer)
    else:
        change.delete(JOB + call.id)
        _note(change, call, request, answer)


# --- starting again -------------------------------------------------------------------------------------


def retry(change: Change, command: Retry) -> Answer:
    """Run a job again, with a new message. The answer waits until that is in its queue."""
    request = command.request
    if note := take_note(change, request_note_key(request.id)):
        return note
    status = load(change, command.job)
    if status is None or status.is_forgotten(change.now_ms):
        return Unknown()
    owned = owned_of(status)
    if is_undecided(status):
        return Later()
    if owned.request == request.id:  # this very request has started the job again
        if status.is_to_be_produced or owned.stale:
            return Later()
        return described(status)
    if status.is_snoozing and command.drop is None:
        change.require("start", status.call)
        save(change, woken(change, with_owned(status, request=request.id)))
        return Later()
    if not status.is_final and command.drop is None:
        return described(status)
    if status.phase == "done":
        raise InvalidRequest(reason=f"job {command.job} is done, and does not run again; enqueue a new one")

    if status.phase == "failed":  # the owner is to remove its dead letter
        change.require("administer", status.call)
    else:
        change.require("start", status.call)
    drop = command.drop
    if drop is not None:
        steps = Steps.of(change, status)
        if not status.is_final or steps.head.slots != drop.slots:
            raise InvalidRequest(reason=f"somebody else has just retried job {command.job}")
        steps.drop(drop.names)
        steps.append([drop.entry])
        steps.save()
        status = with_owned(status, undoing="")
    elif status.attempts and status.has_legacy_message:  # a legacy worker may have stored steps unseen
        status = with_owned(status, has_legacy_steps=True)
    apply_again(change, status, "retry", request)
    return Later()


def apply_again(
    change: Change, status: Status, purpose: Literal["retry", "redrive"], request: Request
) -> None:
    """Start an ended job again. A unique job first has to apply for its key."""
    if status.call.is_unique:
        save(change, with_owned(status, application=Application(purpose, request)))
    else:
        _start_again(change, status, purpose, request)


def _start_again(
    change: Change, ended: Status, purpose: Literal["retry", "redrive"], request: Request
) -> None:
    """Open an ended job again. It keeps its attempts, its errors and its history."""
    if ended.owned is not None:
        # A job that has failed while it undid its steps continues undoing them (rule J13).
        stays_cancelled = ended.phase == "failed" and ended.is_undoing
        undoing = "resumed" if stays_cancelled else ""
        ended = with_owned(ended, retries=ended.owned.retries + 1, undoing=undoing)
    call = replace(ended.call, expires_ms=None, failures=0)
    status = Status(
        call,
        "open",
        attempts=ended.attempts,
        earlier_attempts=ended.attempts,
        errors=ended.errors,
        is_adopted=ended.is_adopted,
        has_steps=ended.has_steps,
        owned=ended.owned,
    )
    if purpose == "redrive" and not (call.order or call.follows):  # it keeps its message
        save(change, status)
        return
    owned = owned_of(ended)
    stale = owned.stale
    if ended.phase == "failed":  # its dead letter has to go
        stale = (*stale, message_name(ended))
    status = replace(status, owned=replace(owned, request=request.id, stale=stale, successor=""))
    if owned.awaits_batch:
        save(change, waiting_again(change, without_message(status, ended.call, discards=False)))
        return
    call = replace(call, due_ms=None, pause=None, former_due_ms=call.former_due_ms or call.last_due_ms)
    save(change, to_be_produced(change, without_message(status, call, discards=False)))
