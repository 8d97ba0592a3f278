"""Batches: enqueueing them once however often that is tried, looking them up, and cancelling them.

A batch has a record that says how far its jobs were sent. Their ids follow from the batch's, which is also
the id of its continuation. `members` counts the finished ones, and `guards` ends a wait that is in vain.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import Call, Member, encode, is_id
from millpond._core.tasks.claims import TOGETHER, known_of
from millpond._core.tasks.enqueueing import Enqueued, found_key
from millpond._core.tasks.ids import id_of_member, id_of_named_batch
from millpond._core.tasks.looking import call_in
from millpond._core.tasks.members import COUNTED_MS, keep_members
from millpond._core.tasks.port import ABSENT, ROUNDS_MAX, Port, Put, Stored, too_many_conflicts, update
from millpond._core.tasks.status import DONE_MS_MIN, FAILED_MS, FINAL, JOB, Status
from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, OperationTimeout, UnknownJob

if TYPE_CHECKING:  # it cancels the batches of cancelled jobs
    from millpond._core.tasks.jobs import Jobs

SILENT_MS: Final = 60_000
"""A caller that has sent no part of its batch for this long counts as dead."""
KNOWN_MS_MIN: Final = 86_400_000
"""The least time for which a batch can be looked up."""
RENEWED_MS: Final = FAILED_MS // 3
"""How often the results of a batch are renewed while its continuation waits in steps."""
AT_ONCE: Final = 100
"""How many members are cancelled, or looked for in their queue, side by side."""
PASSED_PER_JOB: Final = 200
"""Reading this many messages of a queue costs about as much as cancelling one by its key."""
_WAITING: Final = ("ready", "waiting")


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
    """Which of the calls with that name has made the batch."""
    digest: str = ""
    """Of that call's tasks and arguments."""
    task: str = ""
    due_ms: int = 0
    has_then: bool = False
    collects: bool = False
    is_unique: bool = False
    """Whether other jobs may stand for members."""
    is_relayed: bool = False
    """Whether an outbox has all members, and sends them in any order."""
    sent: int = 0
    sent_ms: int = 0
    is_sent: bool = False
    given_up: int = 0
    """How often a guard has taken the caller for dead. That caller must not go on."""
    is_cancelled: bool = False
    guarded_ms: int = 0
    """When a relay has sent the guards, or one of those has last kept this record from expiring."""


class Planned(NamedTuple):
    """A batch that is not sent yet."""

    record: Record
    calls: Sequence[Call]
    then: Call | None


_decode: Final = json.Decoder(Record).decode


def plan(
    calls: Sequence[Call], then: Call | None, *, name: str, collects: bool, token: str, now_ms: int
) -> Planned:
    """Give calls their ids and places in a batch. `token` is a new id."""
    batch, size, digest = (
        id_of_named_batch(name) if name else token,
        len(calls),
        hashlib.blake2b(digest_size=8),
    )
    for call in (*calls, *([then] if then else ())) if name else ():
        digest.update(json.encode([call.task, json.decode(call.arguments)], order="sorted"))
    last = calls[-1] if calls else then
    record = Record(
        batch,
        size,
        last.lane if last else "",
        now_ms,
        max(now_ms, last.last_due_ms) + max(last.keep_ms, DONE_MS_MIN) if last else now_ms,
        name=name,
        token=token,
        digest=digest.hexdigest(),
        task=calls[0].task if calls else "",
        due_ms=calls[0].last_due_ms if calls else 0,
        has_then=then is not None,
        collects=collects,
        is_unique=any(call.key for call in calls),
        sent_ms=now_ms,
    )
    repeats_until_ms = now_ms + FAILED_MS if name else 0  # for so long, a repeat has to find all statuses
    members = [
        replace(
            call,
            id=id_of_member(batch, index),
            enqueued_ms=now_ms,
            member=Member(batch, index, size, collects) if then else None,
            former_due_ms=repeats_until_ms,
            is_fixed=not call.key,
        )
        for index, call in enumerate(calls)
    ]
    then = then and replace(then, id=batch, batch_size=size, former_due_ms=repeats_until_ms)
    return Planned(record, members, then)


# --- records --------------------------------------------------------------------------------------------


async def read_record(port: Port, batch: str) -> Record | None:
    """Return the record of a batch. One from an SDK of feature level 10 has none."""
    (stored,) = await port.get([f"record:{batch}"])
    return None if stored.value is None else _decode(stored.value)


async def change_record(
    port: Port, record: Record, change: Callable[[Record], Record], stored: Stored | None = None
) -> Record:
    """Change the stored record, or this one if there is none. Returns what is stored then."""
    # A name must not be used again while the members of its first batch are still counted.
    least_ms = 2 * COUNTED_MS if record.name else 2 * FAILED_MS if record.has_then else KNOWN_MS_MIN
    ttl_ms = least_ms + max(0, record.kept_ms - port.now_ms())

    def changed(value: bytes | None) -> bytes:
        return encode(change(record if value is None else _decode(value)))

    return _decode(await update(port, f"record:{record.id}", changed, stored, ttl_ms) or b"")


async def keep_batch(port: Port, then: Call) -> None:
    """Keep the results of a batch for its continuation, which calls this at least every RENEWED_MS."""
    key = f"kept:{then.id}"
    if port.now_ms() - then.enqueued_ms < RENEWED_MS or (await port.get([key]))[0].value is not None:
        return
    await keep_members(port, then.id, then.batch_size or 0)
    if (record := await read_record(port, then.id)) is not None:
        await change_record(port, record, lambda it: replace(it, guarded_ms=port.now_ms()))
    await port.put([Put(key, b"true", None, RENEWED_MS)])


async def find_batch(port: Port, name: str) -> Record:
    """Return the batch with this id, be it chosen or generated. Raises UnknownJob."""
    for batch in (id_of_named_batch(name), name) if is_id(name) else ():
        if (record := await read_record(port, batch)) is not None:
            return record
    raise UnknownJob(id=name)


async def jobs_in(port: Port, record: Record, indexes: Sequence[int]) -> list[str]:
    """Return the ids of the jobs that stand for these members."""
    ids = [id_of_member(record.id, index) for index in indexes]
    for start in range(0, len(ids) if record.is_unique else 0, TOGETHER):
        notes = await port.get([found_key(it, record.enqueued_ms) for it in ids[start : start + TOGETHER]])
        for at, (other, _) in enumerate(notes, start):
            ids[at] = ids[at] if other is None else other.decode()
    return ids


# --- enqueueing -----------------------------------------------------------------------------------------


async def enqueue_batch(jobs: Jobs, planned: Planned) -> tuple[Record, list[Enqueued]]:
    """Enqueue a batch, or the rest of the one that has its name. Returns its record and its jobs."""
    own, port = planned.record, jobs.port
    if not (own.name or own.has_then):  # nothing depends on its record
        with suppress(Forbidden):
            await change_record(port, replace(own, is_sent=True), replace, ABSENT)
        return replace(own, is_sent=True), await jobs.enqueue_many(planned.calls, noted_ms=KNOWN_MS_MIN)

    def begun(record: Record) -> Record:
        return record if _is_closed(record) else replace(record, sent_ms=port.now_ms())

    record = await change_record(port, own, begun, None if own.name else ABSENT)
    found = [
        Enqueued(it, False)
        for it in await jobs_in(port, record, range(record.size if _is_closed(record) else record.sent))
    ]
    if _is_closed(record):
        return record, found
    _check_resumable(record, own)
    try:
        return replace(record, is_sent=True), found + await _send_rest(jobs, record, planned)
    except MillpondError as error:
        if not (own.name or isinstance(error, TimeoutError)):  # a cluster that is away must not delay it
            with suppress(MillpondError):  # nobody can send the rest; a guard would find that out later
                await jobs.cancel(own.id)
        raise


async def _send_rest(jobs: Jobs, record: Record, planned: Planned) -> list[Enqueued]:
    found: list[Enqueued] = []
    if planned.then is not None:
        await jobs.send_guards(planned.then, record.lane)
        await _hold(jobs, planned.then, is_again=record.given_up > 0)

    def advanced(sent: int, latest: Record) -> Record:
        if latest.given_up != record.given_up and not latest.is_sent:
            raise OperationTimeout(
                what=f"enqueueing batch {record.name or record.id}", timeout=SILENT_MS / 1000
            )
        sent = max(sent, latest.sent)
        return replace(latest, sent=sent, sent_ms=jobs.port.now_ms(), is_sent=sent == record.size)

    for start in range(record.sent, record.size or 1, TOGETHER):
        part = [replace(it, enqueued_ms=record.enqueued_ms) for it in planned.calls[start : start + TOGETHER]]
        found += await jobs.enqueue_many(part, is_stored=bool(record.name), noted_ms=2 * FAILED_MS)
        if (await change_record(jobs.port, record, partial(advanced, start + len(part)))).is_cancelled:
            await _cancel_all(jobs, record, [it.id for it in part])
            break
    return found


async def relay_part(jobs: Jobs, part: Planned) -> list[Enqueued]:
    """Enqueue some members of a batch that an outbox has. It can be repeated."""
    own, port = replace(part.record, is_relayed=True), jobs.port
    record = await change_record(port, own, replace)
    if record.is_cancelled or (
        record.token != own.token and _is_closed(record) and record.digest != own.digest
    ):
        return [Enqueued(it.id, is_new=False) for it in part.calls]
    if record.token != own.token:
        if record.is_sent or (record.is_relayed and own.enqueued_ms - record.enqueued_ms >= FAILED_MS):
            return [Enqueued(it.id, is_new=False) for it in part.calls]
        _check_resumable(record, own)
        record = await change_record(port, record, partial(replace, is_relayed=True))
    if part.then is not None and (record.given_up or not record.guarded_ms):
        await jobs.send_guards(part.then, record.lane)
        await _hold(jobs, part.then, is_again=record.given_up > 0)
        await change_record(port, record, lambda it: replace(it, guarded_ms=it.guarded_ms or port.now_ms()))
    calls = [replace(it, enqueued_ms=record.enqueued_ms) for it in part.calls]
    found = await jobs.enqueue_many(calls, is_stored=True, noted_ms=2 * FAILED_MS)
    if (await read_record(port, record.id) or record).is_cancelled:
        await _cancel_all(jobs, record, [it.id for it in calls])
    return found


def _is_closed(record: Record) -> bool:
    return record.is_sent or record.is_relayed or record.is_cancelled


def _check_resumable(record: Record, own: Record) -> None:
    if (record.digest, record.collects) != (own.digest, own.collects):
        raise InvalidRequest(reason=f"batch {record.name} was enqueued in part, with other jobs than these")
    if own.enqueued_ms - record.enqueued_ms >= FAILED_MS:
        raise InvalidRequest(reason=f"batch {record.name} was enqueued in part, too long ago to know which")


async def _hold(jobs: Jobs, then: Call, *, is_again: bool) -> None:
    """Store a continuation. One that was given up waits again, and a guard that is about to end it fails."""
    known = await jobs.write(Status(then, "held"), 0)
    for _ in range(ROUNDS_MAX):
        status, version = known
        if not is_again or status is None or status.call.token or status.phase not in ("held", "expired"):
            break
        if (known := await jobs.write(Status(then, "held"), version)).status == Status(then, "held"):
            break
    else:
        raise too_many_conflicts()
    if is_again or not then.batch_size:
        await jobs.continue_if_complete(then)


# --- cancelling and counting ----------------------------------------------------------------------------


async def cancel_batch(jobs: Jobs, record: Record) -> None:
    """Cancel a batch's continuation, and then its own unfinished jobs. Whoever still sends it stops."""
    await change_record(jobs.port, record, partial(replace, is_cancelled=True))
    await _cancel_all(jobs, record, [id_of_member(record.id, index) for index in range(record.size)])


async def _cancel_all(jobs: Jobs, record: Record, ids: Sequence[str]) -> None:
    async def cancel(job: str) -> None:
        with suppress(UnknownJob):  # it is not sent yet, another job stands for it, or it is long over
            await jobs.cancel(job, record.lane)

    if record.has_then:
        await cancel(record.id)
    left = await _without_ended(jobs.port, ids)
    if record.due_ms <= jobs.port.now_ms():  # or they are not in their queue yet
        left = await _without_ended(jobs.port, await _cancel_waiting(jobs, record.lane, left))
    for start in reversed(range(0, len(left), AT_ONCE)):  # from the front, it would only follow the workers
        await jobs.port.together([cancel(job) for job in left[start : start + AT_ONCE]])


async def _without_ended(port: Port, ids: Sequence[str]) -> list[str]:
    """Leave out the jobs that have ended, except failed ones, which may have been redriven."""
    left = []
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        for job, stored in zip(part, await port.get([JOB + job for job in part]), strict=True):
            status = known_of(stored).status
            if status is None or not status.is_final or status.phase == "failed":
                left.append(job)
    return left


async def _cancel_waiting(jobs: Jobs, lane: str, ids: Sequence[str]) -> list[str]:
    """Cancel many jobs at once, by reading their queue while that is cheaper. Returns the others."""
    left = dict.fromkeys(ids)
    for place in _WAITING:
        cursor, passed = None, 0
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

    async def look(job: str) -> str:
        try:
            status = (await jobs.look(job, record.lane)).status
        except UnknownJob:
            is_coming = not (record.is_sent or record.is_cancelled) and jobs.port.now_ms() < record.kept_ms
            return "unfinished" if is_coming else "unknown"
        return status.phase if status.is_final else "unfinished"

    counts, others = Counter(dict.fromkeys(("unfinished", *FINAL, "unknown"), 0)), list[str]()
    for start in range(0, len(ids), TOGETHER):
        part = ids[start : start + TOGETHER]
        for job, stored in zip(part, await jobs.port.get([JOB + job for job in part]), strict=True):
            if (status := known_of(stored).status) is not None and status.is_final:
                counts[status.phase] += 1
            else:
                others.append(job)
    # Only the queue knows of a purge. Asking it costs much more, so that ends at the first unfinished job.
    while others and not counts["unfinished"]:
        step = min(AT_ONCE, 1 + counts["expired"] + counts["unknown"])
        counts.update(await jobs.port.together([look(job) for job in others[:step]]))
        del others[:step]
    counts["unfinished"] += len(others)
    return dict(counts)
