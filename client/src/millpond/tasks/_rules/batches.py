"""Batches: enqueueing a batch once however often that is tried, looking it up, and cancelling it.

A batch has a `Record` that says how far its jobs were sent. Their ids follow from the batch's id, which is
also the id of its continuation. The owner of the continuation counts the finished jobs (rule J6), so the
continuation is stored before any member is sent.

`tasks.task` enqueues batches, `tasks._stored` relays those of an outbox, and `tasks.job` finds, counts and
cancels them.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.backend_types import ABSENT, Place, Put, Stored
from millpond._jobs.call import Member, TaskCall, encode, is_id
from millpond._jobs.identity import are_different_tasks, id_reused, names_of
from millpond._jobs.ids import beside_members, id_of_member, id_of_named_batch
from millpond._jobs.owner.commands import Accepted, Hold, Keep, Recall
from millpond._jobs.status import DONE_MS_MIN, FAILED_MS, FINAL, JOB, status_in
from millpond.tasks._rules.describing import member_ids
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.owner_client import TOGETHER, ask, ask_all, call_in, read_status
from millpond.tasks._rules.port import Port, update
from millpond.tasks._unowned_format.notes import found_key
from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, UnknownJob

NAMED_MS: Final = 2 * 365 * 86_400_000
"""How long the id that a caller has chosen for a batch stays taken."""
KNOWN_MS_MIN: Final = 86_400_000
"""The least time for which a batch can be looked up."""
RENEWED_MS: Final = FAILED_MS // 3
"""How often the results of a batch are renewed while its continuation waits in steps."""
AT_ONCE: Final = 100
"""How many members are cancelled, or searched for in their queue, side by side."""
PASSED_PER_JOB: Final = 200
"""Reading this many messages of a queue costs about as much as cancelling one by its key."""
GIVEN_UP: Final = "!"
"""In stored batches, begins the digest of one whose continuation was given up."""
_WAITING: Final[tuple[Place, ...]] = ("ready", "waiting")
_DELAYED: Final[tuple[Place, ...]] = ("scheduled",)


class Record(Struct, frozen=True, omit_defaults=True):
    """What is stored about a batch."""

    id: str
    size: int
    lane: str
    enqueued_ms: int
    kept_ms: int
    """Up to this time, each member that has ended has a status."""
    name: str = ""
    """The id that the caller has chosen, if any."""
    token: str = ""
    """A new id of the call that has made the batch. It tells that call from others with the same name."""
    digest: str = ""
    """A digest of that call's tasks and arguments. Only a call with the same one may resume a named batch."""
    task: str = ""
    due_ms: int = 0
    has_then: bool = False
    collects: bool = False
    is_unique: bool = False
    """Whether other jobs may stand for members."""
    is_relayed: bool = False
    """Whether an outbox has all members, and sends them in any order."""
    sent: int = 0
    """How many members are enqueued, from the first on."""
    sent_ms: int = 0
    """When a caller has last worked on the batch."""
    is_sent: bool = False
    given_up: int = 0
    """How often a legacy SDK's guard has taken the caller for dead."""
    is_cancelled: bool = False
    guarded_ms: int = 0
    """When this record was last kept from expiring."""
    aliases: tuple[str, ...] | None = None
    """The aliases of `task`. None: the batch is empty, or an older version has written the record."""

    def has_same_jobs(self, other: Record) -> bool:
        return self.digest.removeprefix(GIVEN_UP) == other.digest.removeprefix(GIVEN_UP)


class Planned(NamedTuple):
    """A batch that is not sent yet."""

    record: Record
    calls: Sequence[TaskCall]
    then: TaskCall | None


_decode: Final = json.Decoder(Record).decode


def plan(
    calls: Sequence[TaskCall], then: TaskCall | None, *, name: str, collects: bool, token: str, now_ms: int
) -> Planned:
    """Give calls their ids and places in a batch. `token` is a new id."""
    batch = id_of_named_batch(name) if name else beside_members(token, calls[0].order if calls else "")
    size = len(calls)
    all_calls = list(calls)
    if then is not None:
        all_calls.append(then)
    digest = hashlib.blake2b(digest_size=8)
    if name:  # only a named batch can be resumed by another call
        for call in all_calls:
            digest.update(json.encode([call.task, json.decode(call.arguments)], order="sorted"))
    record = Record(
        batch,
        size,
        lane="",
        enqueued_ms=now_ms,
        kept_ms=now_ms,
        name=name,
        token=token,
        digest=digest.hexdigest(),
        has_then=then is not None,
        collects=collects,
        is_unique=any(call.key for call in calls),
        sent_ms=now_ms,
    )
    last = then
    if calls:
        last = calls[-1]
        record = replace(record, task=calls[0].task, aliases=calls[0].aliases, due_ms=calls[0].last_due_ms)
    if last is not None:
        kept_ms = max(now_ms, last.last_due_ms) + max(last.keep_ms, DONE_MS_MIN)
        record = replace(record, lane=last.lane, kept_ms=kept_ms)

    first = Member(batch, 0, size, collects, is_watched=True)
    members = members_of(calls, first, now_ms, is_named=bool(name), is_counted=then is not None)
    if then is not None:
        then = replace(then, id=batch, batch_size=size, former_due_ms=_repeats_until(now_ms, bool(name)))
    return Planned(record, members, then)


def members_of(
    calls: Sequence[TaskCall], first: Member, now_ms: int, *, is_named: bool, is_counted: bool = True
) -> list[TaskCall]:
    """Give calls their ids and their places in a batch, from the place `first` on."""
    return [
        replace(
            call,
            id=id_of_member(first.batch, index),
            enqueued_ms=now_ms,
            member=replace(first, index=index) if is_counted else None,
            former_due_ms=_repeats_until(now_ms, is_named),
            is_fixed=not call.key,
        )
        for index, call in enumerate(calls, first.index)
    ]


def _repeats_until(now_ms: int, is_named: bool) -> int:
    """Return until when a repeat of a batch has to find the statuses of all its jobs. 0: it cannot be
    repeated.
    """
    return now_ms + FAILED_MS if is_named else 0


# --- records --------------------------------------------------------------------------------------------


async def read_record(port: Port, batch: str) -> Record | None:
    """Return the record of a batch. A batch from an SDK of feature level 10 has none."""
    (stored,) = await port.get([f"record:{batch}"])
    return None if stored.value is None else _decode(stored.value)


async def change_record(
    port: Port, record: Record, change: Callable[[Record], Record], stored: Stored | None = None
) -> Record:
    """Change the stored record of a batch, starting from `record` if there is none. Returns what is stored
    then.
    """
    if record.name:
        least_ms = NAMED_MS
    elif record.has_then:
        least_ms = 2 * FAILED_MS
    else:
        least_ms = KNOWN_MS_MIN
    ttl_ms = least_ms + max(0, record.kept_ms - port.now_ms())

    def changed(value: bytes | None) -> bytes:
        current = record if value is None else _decode(value)
        return encode(change(current))

    return _decode(await update(port, f"record:{record.id}", changed, stored, ttl_ms) or b"")


async def keep_batch(port: Port, then: TaskCall) -> None:
    """Keep the results of a batch for its continuation, which calls this at least every RENEWED_MS."""
    key = f"kept:{then.id}"
    if port.now_ms() - then.enqueued_ms < RENEWED_MS:
        return
    (last_renewal,) = await port.get([key])  # it expires when the next one is due
    if last_renewal.value is not None:
        return
    ids = await member_ids(port, then)
    for start in range(0, len(ids), TOGETHER):
        await ask_all(port, [Keep(job) for job in ids[start : start + TOGETHER]])
    record = await read_record(port, then.id)
    if record is not None:
        await change_record(port, record, lambda latest: replace(latest, guarded_ms=port.now_ms()))
    await port.put([Put(key, b"true", None, RENEWED_MS)])


async def find_batch(port: Port, name: str) -> Record:
    """Return the batch with this id, be it chosen or generated. Raises UnknownJob."""
    if not is_id(name):
        raise UnknownJob(id=name)
    record = await read_record(port, id_of_named_batch(name))
    if record is None:
        record = await read_record(port, name)
    if record is None:
        record = await _children_of_step(port, name)
    if record is None:
        raise UnknownJob(id=name)
    return record


async def _children_of_step(port: Port, name: str) -> Record | None:
    """Make a record for the children of a step. They have none, but the first child knows all its fields."""
    batch = id_of_named_batch(name)
    first = await read_status(port, id_of_member(batch, 0))
    if first is None or first.call.member is None:
        return None
    member = first.call.member
    call = first.call
    kept_ms = call.enqueued_ms + FAILED_MS
    return Record(
        batch,
        member.size,
        call.lane,
        call.enqueued_ms,
        kept_ms,
        name,
        task=call.task,
        collects=True,
        is_sent=True,
    )


async def jobs_in(port: Port, record: Record, indexes: Sequence[int]) -> list[str]:
    """Return the ids of the jobs that stand for these members."""
    ids = [id_of_member(record.id, index) for index in indexes]
    if not record.is_unique:
        return ids
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        answers = await ask_all(port, [Recall(job, record.enqueued_ms) for job in part])
        notes = await port.get([found_key(job, record.enqueued_ms) for job in part])
        for at, (answer, note) in enumerate(zip(answers, notes, strict=True), start):
            if isinstance(answer, Accepted):
                ids[at] = answer.job
            elif note.value is not None:
                ids[at] = note.value.decode()
    return ids


# --- enqueueing -----------------------------------------------------------------------------------------


async def enqueue_batch(jobs: Jobs, planned: Planned) -> tuple[Record, list[Enqueued]]:
    """Enqueue a batch, or the rest of the one that has its name. Returns its record and its jobs."""
    own = planned.record
    port = jobs.port
    if not (own.name or own.has_then):  # nothing depends on its record
        with suppress(Forbidden):
            await change_record(port, replace(own, is_sent=True), replace, ABSENT)
        return replace(own, is_sent=True), await jobs.enqueue_many(planned.calls, noted_ms=KNOWN_MS_MIN)

    def begun(record: Record) -> Record:
        if _is_closed(record):
            return record
        return replace(record, sent_ms=port.now_ms())

    known = None if own.name else ABSENT  # a generated id cannot have a record yet
    record = await change_record(port, own, begun, known)
    _check_same_task(record, own)
    sent = record.size if _is_closed(record) else record.sent
    earlier = [Enqueued(job, is_new=False) for job in await jobs_in(port, record, range(sent))]
    if _is_closed(record):
        return record, earlier
    _check_resumable(record, own)
    try:
        return replace(record, is_sent=True), earlier + await _send_rest(jobs, record, planned)
    except MillpondError as error:
        # Nobody can send the rest of a batch without a name, so its continuation is cancelled. After a
        # timeout that would only delay the error, and the owner gives the batch up later anyway.
        if not (own.name or isinstance(error, TimeoutError)):
            with suppress(MillpondError):
                await jobs.cancel(own.id)
        raise


async def _send_rest(jobs: Jobs, record: Record, planned: Planned) -> list[Enqueued]:
    """Enqueue the members that the record does not count as sent, and note the progress after each part."""
    enqueued: list[Enqueued] = []
    # The members of a unique batch are sent again below, and count as sent only after that.
    sent_before = 0 if record.is_unique else record.sent
    await _hold(jobs, record, planned.then, sent_before, is_first=True)

    def advanced(sent: int, latest: Record) -> Record:
        sent = max(sent, latest.sent)
        latest = replace(latest, sent=sent, sent_ms=jobs.port.now_ms())
        if sent < record.size:
            return latest
        return replace(latest, is_sent=True, digest=planned.record.digest)

    if record.is_unique and record.sent:  # no owner knows which jobs a legacy SDK has found for it
        repeated = [replace(call, enqueued_ms=record.enqueued_ms) for call in planned.calls[: record.sent]]
        await jobs.enqueue_many(repeated, is_stored=True, noted_ms=2 * FAILED_MS)
    for start in range(record.sent, record.size or 1, TOGETHER):  # an empty batch needs one round too
        part = [
            replace(call, enqueued_ms=record.enqueued_ms) for call in planned.calls[start : start + TOGETHER]
        ]
        enqueued += await jobs.enqueue_many(part, is_stored=bool(record.name), noted_ms=2 * FAILED_MS)
        await _hold(jobs, record, planned.then, start + len(part))
        changed = await change_record(jobs.port, record, partial(advanced, start + len(part)))
        if changed.is_cancelled:
            await _cancel_all(jobs, record, [call.id for call in part])
            break
    return enqueued


async def relay_part(jobs: Jobs, part: Planned) -> list[Enqueued]:
    """Enqueue some members of a batch that an outbox has. It can be repeated."""
    own = replace(part.record, is_relayed=True)
    port = jobs.port
    record = await change_record(port, own, replace)
    _check_same_task(record, own)
    if _is_superseded(record, own):
        return [Enqueued(call.id, is_new=False) for call in part.calls]
    if record.token != own.token:  # the outbox takes over the batch of another call with the same name
        _check_resumable(record, own)
        record = await change_record(port, record, partial(replace, is_relayed=True))

    await _hold(jobs, record, part.then, 0, is_first=True)
    calls = []
    for call in part.calls:
        member = call.member and replace(call.member, is_watched=True)
        calls.append(replace(call, enqueued_ms=record.enqueued_ms, member=member))
    enqueued = await jobs.enqueue_many(calls, is_stored=True, noted_ms=2 * FAILED_MS)
    latest = await read_record(port, record.id) or record
    if latest.is_cancelled:
        await _cancel_all(jobs, record, [call.id for call in calls])
    return enqueued


def _is_superseded(record: Record, own: Record) -> bool:
    """Whether an outbox is not to send the batch `own`: it is cancelled, or another call has
    taken its name.
    """
    if record.is_cancelled:
        return True
    if record.token == own.token:
        return False
    if record.is_sent:
        return True
    if not record.is_relayed:  # the other call has sent only a part
        return False
    is_too_old = own.enqueued_ms - record.enqueued_ms >= FAILED_MS
    return is_too_old or not record.has_same_jobs(own)


def _is_closed(record: Record) -> bool:
    """Whether no caller has to send further members."""
    return record.is_sent or record.is_relayed or record.is_cancelled


def _check_same_task(record: Record, own: Record) -> None:
    """Raise InvalidRequest if the id of the batch `own` belongs to another task (rule J17)."""
    if are_different_tasks(names_of(record.task, record.aliases), names_of(own.task, own.aliases)):
        raise InvalidRequest(reason=f"batch {record.name} exists, with jobs of {record.task}")


def check_same_work(record: Record, own: Record) -> None:
    """Raise InvalidRequest unless the stored batch does the work of the call that has planned `own`."""
    is_renamed = record.task != own.task  # the digest of the jobs covers the name
    if not (is_renamed or record.has_same_jobs(own)):
        raise id_reused(f"batch {own.name!r}", "has other jobs")
    if record.is_cancelled and record.token != own.token:
        raise id_reused(f"batch {own.name!r}", "was cancelled")


def _check_resumable(record: Record, own: Record) -> None:
    """Raise InvalidRequest unless the call that has planned `own` may send the rest of a stored batch."""
    if not record.has_same_jobs(own) or record.collects != own.collects:
        raise InvalidRequest(reason=f"batch {record.name} was enqueued in part, with other jobs than these")
    if own.enqueued_ms - record.enqueued_ms >= FAILED_MS:
        raise InvalidRequest(reason=f"batch {record.name} was enqueued in part, too long ago to know which")


async def _hold(
    jobs: Jobs, record: Record, then: TaskCall | None, sent: int, *, is_first: bool = False
) -> None:
    """Store a batch's continuation, if it has one. That has to happen before any of its members is sent."""
    if then is None:
        return
    request = jobs.request()
    hold = Hold(
        then.id, then, request, record.enqueued_ms, record.collects, sent, is_first, record.is_relayed
    )
    await ask(jobs.port, hold)


# --- cancelling and counting ----------------------------------------------------------------------------


async def cancel_batch(jobs: Jobs, record: Record) -> None:
    """Cancel a batch's continuation, and then the unfinished jobs that the batch itself has enqueued.

    A caller that is still sending the batch's jobs stops.
    """
    await change_record(jobs.port, record, partial(replace, is_cancelled=True))
    await _cancel_all(jobs, record, [id_of_member(record.id, index) for index in range(record.size)])


async def _cancel_all(jobs: Jobs, record: Record, ids: Sequence[str]) -> None:
    """Cancel a batch's continuation, and then these members."""

    async def cancel(job: str) -> None:
        with suppress(UnknownJob):  # it is not sent yet, another job stands for it, or it is long over
            await jobs.cancel(job, record.lane)

    if record.has_then:
        await cancel(record.id)
    left = await _without_ended(jobs.port, ids)
    places = _WAITING if record.due_ms <= jobs.port.now_ms() else _DELAYED
    left = await _without_ended(jobs.port, await _cancel_waiting(jobs, record.lane, places, left))
    # Begin at the back. From the front, the cancellations would only run after the workers.
    for start in reversed(range(0, len(left), AT_ONCE)):
        await jobs.port.together([cancel(job) for job in left[start : start + AT_ONCE]])


async def _without_ended(port: Port, ids: Sequence[str]) -> list[str]:
    """Leave out the jobs that have ended, except failed ones, which may have been redriven."""
    left = []
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        for job, stored in zip(part, await port.get([JOB + job for job in part]), strict=True):
            status = status_in(stored)
            if status is None or status.depends_on_message:
                left.append(job)
    return left


async def _cancel_waiting(jobs: Jobs, lane: str, places: Sequence[Place], ids: Sequence[str]) -> list[str]:
    """Cancel many waiting jobs at once, by reading their queue for as long as that is cheaper than cancelling
    each by its key. Returns the jobs that are left.
    """
    left = dict.fromkeys(ids)
    for place in places:
        cursor = None
        passed = 0
        while passed < PASSED_PER_JOB * len(left):
            found, withdraw, cursor = await jobs.port.page(lane, place, cursor)
            calls = [call for call in map(call_in, found) if call is not None and call.id in left]
            for start in range(0, len(calls), TOGETHER):
                for job in await jobs.cancel_many(calls[start : start + TOGETHER], withdraw):
                    left.pop(job, None)
            passed += len(found) - len(calls)
            if cursor is None:
                break
    return list(left)


async def count_states(jobs: Jobs, record: Record, ids: Sequence[str]) -> dict[str, int]:
    """Count the jobs of a batch by their final state, the `unfinished` ones, and those that are `unknown`."""

    async def state_of(job: str) -> str:
        try:
            status = (await jobs.inspect(job, record.lane)).status
        except UnknownJob:
            is_being_sent = not (record.is_sent or record.is_cancelled)
            if is_being_sent and jobs.port.now_ms() < record.kept_ms:
                return "unfinished"
            return "unknown"
        if not status.is_final:
            return "unfinished"
        return status.phase

    counts = Counter(dict.fromkeys(("unfinished", *FINAL, "unknown"), 0))
    undecided = list[str]()
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        for job, stored in zip(part, await jobs.port.get([JOB + job for job in part]), strict=True):
            status = status_in(stored)
            if status is not None and status.is_final:
                counts[status.phase] += 1
            else:
                undecided.append(job)
    # Only the queue knows of a purge. Asking it costs much more, so that ends at the first unfinished job.
    while undecided and not counts["unfinished"]:
        at_once = min(AT_ONCE, 1 + counts["expired"] + counts["unknown"])
        counts.update(await jobs.port.together([state_of(job) for job in undecided[:at_once]]))
        del undecided[:at_once]
    counts["unfinished"] += len(undecided)
    return dict(counts)
