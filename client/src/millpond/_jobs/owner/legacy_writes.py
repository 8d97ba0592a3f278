"""Decides the writes of legacy SDKs to a protected record (rule J9).

A job can get an owner while its message is still one that legacy workers run, for example by a signal. Such
a worker repeats the write of its outcome until that succeeds, and stores no other result meanwhile. So the
owner takes over what the write says about the current message. It refuses a write that begins an attempt or
gives the job another message, because the writer does not know the steps and signals that the owner has.

The broker's `jobs.commands` turns such a write into an `Overwrite`. Here, `stored` is the owner's status, and
`written` the one that the legacy SDK wants to store.
"""

from __future__ import annotations

from msgspec.structs import replace

from millpond._jobs.owner.batches import continued
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import Answer, Done, Later, Overtaken, Overwrite
from millpond._jobs.owner.finalizing import BULK_MS, end
from millpond._jobs.owner.output import withdraw_strays
from millpond._jobs.owner.records import load, owned_of, save, with_owned, woken
from millpond._jobs.owner.steps import Steps
from millpond._jobs.status import Status, decode_status, has_expired
from millpond.wire.jobs import owned_job_error


def overwrite(change: Change, command: Overwrite) -> Answer:
    """Answer Done if the write counts, and Overtaken if the record has another version. Raises Forbidden."""
    record = change.read(command.key)
    stored = load(change, command.job)
    if record is None or stored is None:
        return Overtaken()
    if record.version != command.version:
        return Overtaken()
    written = decode_status(command.value)
    if _has_missed_message(stored, written):
        # After a refusal, the reader would report an expiry, although a lost message is produced again.
        if not owned_of(stored).is_doubted:
            save(change, with_owned(stored, is_doubted=True))
        return Later()
    if _starts_continuation(stored, written):
        # The writer has counted the batch's last member. It goes on once its claim succeeds, and its message
        # does not count, since the record gets a new version.
        if stored.awaits_batch:
            stored = continued(change, stored)
        save(change, stored)
        return Done()
    if _is_confirmation(stored, written):
        _take_legacy_signal(change, stored)
        return Done()
    if not _is_about_legacy_message(stored, written) or _begins_attempt(stored, written):
        raise owned_job_error()

    status = _merged(stored, written)
    if status.cancel_ms != stored.cancel_ms:  # the writer may die before it has withdrawn the message
        status = replace(status, withdraw_ms=change.now_ms + BULK_MS)
    if written.has_steps:
        status = with_owned(status, has_legacy_steps=True)
    if status.phase == "done":  # a legacy worker cannot emit, so all items are of other attempts
        status = withdraw_strays(change, status, delivery_id="")

    if status.is_final:
        end(change, status)
    elif status != stored:
        save(change, status)
    return Done()


def _is_confirmation(stored: Status, written: Status) -> bool:
    """Whether a status is written unchanged, as a legacy caller does when it has stored a signal."""
    if stored.is_final or not written.has_steps:
        return False
    is_same_attempt = (written.call.token, written.holder) == (stored.call.token, stored.holder)
    return is_same_attempt and _merged(stored, written) == stored


def _take_legacy_signal(change: Change, status: Status) -> None:
    """Give a job a pass that imports the legacy history. Raises Forbidden."""
    steps = Steps.of(change, status)
    # The caller is about to report that its signal counts, but has not seen the owner's signals. A legacy
    # worker that has lost its lease to another makes the same write, and must not be held up.
    may_be_worker = status.has_legacy_message and _may_have_overtaken_worker(status)
    is_retried_from_step = steps.head.generation > 0
    may_be_misinformed = steps.head.has_unshared_signal or is_retried_from_step
    if may_be_misinformed and not may_be_worker:
        raise owned_job_error()
    steps.head.wakes += 1
    steps.save()
    save(change, woken(change, with_owned(status, has_legacy_steps=True)))


def _has_missed_message(stored: Status, written: Status) -> bool:
    """Whether a legacy reader takes a job for expired because it has not found its owned message."""
    if written.phase != "expired":
        return False
    if stored.is_final or not stored.has_owned_message:
        return False
    return not has_expired(stored.call, written.finished_ms or 0)


def _starts_continuation(stored: Status, written: Status) -> bool:
    """Whether a legacy SDK claims the first message of a batch's continuation, which has no message now."""
    claim = written.call.claim
    if claim is None or claim.is_retry:
        return False
    has_no_message = stored.call.is_continuation and stored.phase == "held"
    return has_no_message and written.phase == "open"


def _is_about_legacy_message(stored: Status, written: Status) -> bool:
    """Whether the job is unfinished, no owner has produced its message, and the write keeps that message."""
    if stored.is_final or not stored.has_legacy_message:
        return False
    return written.has_message and written.call.token == stored.call.token


def _begins_attempt(stored: Status, written: Status) -> bool:
    has_new_holder = written.holder not in (None, stored.holder)
    is_reopened = stored.phase == "failing" and written.phase == "open"
    if has_new_holder or is_reopened:
        return True
    return written.has_begun and not stored.has_begun


def _may_have_overtaken_worker(status: Status) -> bool:
    """Whether the delivery that has the job is not the first of its message, so that an earlier one may still
    run.
    """
    if status.holder is None:
        return False
    is_redriven, attempt, _ = status.holder
    return is_redriven or attempt > 1


def _merged(stored: Status, written: Status) -> Status:
    """Return the stored status with the fields that legacy SDKs change during and after an attempt."""
    return replace(
        stored,
        phase=written.phase,
        attempts=written.attempts,
        errors=written.errors,
        result=written.result,
        shape=written.shape,
        progress=written.progress,
        started_ms=written.started_ms,
        finished_ms=written.finished_ms,
        worker=written.worker,
        has_begun=written.has_begun,
        unfit_since_ms=written.unfit_since_ms,
        cancel_ms=stored.cancel_ms or written.cancel_ms,
        is_adopted=stored.is_adopted or written.is_adopted,
        has_steps=stored.has_steps or written.has_steps,
    )
