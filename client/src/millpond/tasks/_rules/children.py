"""The children of a step: how a pass enqueues them, finds them again, and judges their ends (rule J6).

The ids of the children follow from the step's id, so a later pass makes no second child.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Raw, json
from msgspec.structs import replace

from millpond._jobs.call import Member, TaskCall, encode
from millpond._jobs.history import Entry, JobHistory, Raised, run_of
from millpond._jobs.ids import id_of_member, id_of_named_batch
from millpond._jobs.owner.commands import Enqueue
from millpond._jobs.owner.finalizing import is_undecided
from millpond._jobs.ownership import Watcher
from millpond._jobs.status import JOB, Status, status_in
from millpond.tasks._rules.batches import members_of
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, read_status
from millpond.wire.errors import InvalidRequest

DIGESTS_PER_ENTRY: Final = 20_000
AGAIN_MAX: Final = 100_000
"""The most children of a step that one retry runs again. Their indexes have to fit a chunk."""

_TIMEOUT: Final = (("builtins", "TimeoutError"),)


def entries_of_calls(name: str, digests: Sequence[str]) -> list[Entry]:
    """Return the entries that say which call each child of a step has."""
    return [
        Entry(name, "calls", 0, "jobs", value=Raw(encode(digests[at : at + DIGESTS_PER_ENTRY])), index=at)
        for at in range(0, len(digests), DIGESTS_PER_ENTRY)
    ]


def stored_digests(history: JobHistory, name: str, size: int) -> list[str] | None:
    """Return the digest of each child's call. None: a legacy SDK has enqueued the children, and stored no
    digests.
    """
    if name not in history.calls:
        return None
    chunks = (value for _, value in sorted(history.calls[name].items()))
    return [digest for chunk in chunks for digest in json.decode(chunk)][:size]


def indexes_of(stored: Sequence[str], calls: Sequence[Sequence[str]]) -> list[int | None]:
    """Return the index of each call's child, or None for a call that has none. A call is given as the digests
    that it may have had. Equal calls get their children in order.
    """
    children: dict[str, deque[int]] = defaultdict(deque)
    for index, digest in enumerate(stored):
        children[digest].append(index)
    return [
        next((children[wanted].popleft() for wanted in digests if children[wanted]), None)
        for digests in calls
    ]


def unfinished(history: JobHistory, entry: Entry) -> list[int]:
    """Return the indexes of the children whose ends the history does not have."""
    ended = history.children.get(entry.name, {})
    return [at for at in range(entry.index) if at not in ended]


def to_run_again(name: str, failed: Sequence[int]) -> tuple[int, ...]:
    """Return the `Entry.again` of a new round, for these children without a result. Raises InvalidRequest."""
    if len(failed) > AGAIN_MAX:
        reason = f"over {AGAIN_MAX:,} jobs of the step {name!r} have no result; retry from that step"
        raise InvalidRequest(reason=reason)
    return tuple(sorted(failed))


def outcome_of(done: Entry, ended: Mapping[int, Entry], *, is_overdue: bool) -> Entry:
    """Return the outcome of a step whose children have all ended: `done`, or else a held timeout, or a held
    failure with the error of the first child that has no result.
    """
    failed = [child for _, child in sorted(ended.items()) if child.error is not None]
    if done.until_ms is not None:
        has_late_failure = any(child.at_ms >= done.until_ms for child in failed)
        # The clock of a child's owner may be behind the one by which the child was cancelled.
        has_cancelled_child = any(child.error is not None and not child.error.type for child in failed)
        is_cancelled_by_timeout = is_overdue and has_cancelled_child
        if has_late_failure or is_cancelled_by_timeout:
            message = f"the jobs of step {done.name!r} have not ended in time"
            timeout = Raised("TimeoutError", message, "", _TIMEOUT, Raw(encode([message])), Raw(b"{}"))
            return replace(done, state="held", at_ms=done.until_ms, error=timeout)
    done = replace(done, at_ms=max([done.at_ms, *(child.at_ms for child in ended.values())]))
    if failed:
        return replace(done, state="held", error=failed[0].error)
    return done


async def enqueue(
    jobs: Jobs,
    parent: TaskCall,
    entry: Entry,
    calls: Sequence[TaskCall],
    indexes: Sequence[int],
    *,
    is_new: bool,
) -> None:
    """Enqueue the children with these indexes that do not exist, and watch those that do. `is_new`: the step
    has only just begun, so no child can exist.
    """
    batch = id_of_named_batch(entry.batch)
    lenders = (parent.lenders | {parent.order: parent.id}) if parent.order else parent.lenders
    ended_lenders = await _ended_lenders(jobs, parent, calls)
    as_worker = Jobs(jobs.port, is_worker=True)
    for start in range(0, len(indexes), TOGETHER):
        part = indexes[start : start + TOGETHER]
        statuses: list[Status | None] = [None] * len(part)
        if not is_new:
            keys = [JOB + id_of_member(batch, at) for at in part]
            statuses = [status_in(stored) for stored in await jobs.port.get(keys)]

        commands = []
        for at, status in zip(part, statuses, strict=True):
            member = Member(batch, at, entry.index, True, is_watched=True)
            watcher = Watcher(parent.id, member, entry.name, entry.tries, ended_lenders)
            if status is None:
                call = replace(_new_child(entry, calls, member), lenders=lenders, parent_run=run_of(parent))
            elif status.owned is not None and watcher in status.owned.watchers and not is_undecided(status):
                continue
            else:
                call = status.call
            commands.append(Enqueue(call.id, call, as_worker.request(is_stored=True, watcher=watcher)))
        await as_worker.enqueue_owned(commands)


async def _ended_lenders(jobs: Jobs, parent: TaskCall, calls: Sequence[TaskCall]) -> tuple[str, ...]:
    """Return the ended ancestors that have the order values of these calls."""
    orders = {call.order for call in calls} - {parent.order}
    lenders = [job for order, job in parent.lenders.items() if order in orders]
    statuses = [await read_status(jobs.port, job) for job in lenders]
    return tuple(job for job, it in zip(lenders, statuses, strict=True) if it is None or it.is_final)


def _new_child(entry: Entry, calls: Sequence[TaskCall], member: Member) -> TaskCall:
    if len(calls) != entry.index:
        raise InvalidRequest(reason=f"the step {entry.name!r} had {entry.index} jobs, and now {len(calls)}")
    (child,) = members_of([calls[member.index]], member, entry.started_ms, is_named=True)
    return child
