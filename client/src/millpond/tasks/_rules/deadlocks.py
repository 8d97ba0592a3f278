"""Finds jobs that wait for each other (rule J23).

A job waits for its children, for its FIFO, for the holder of its lock, and for the results that its body asks
for. A FIFO waits for its first job. `passes` searches these waits after it has enqueued children, `attempts`
while a child waits for a lock, and `waiting` while a body waits for a result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import json
from msgspec.structs import replace

from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall, encode, lent_fifo
from millpond._jobs.history import Entry, JobHistory
from millpond._jobs.ids import id_of_member, id_of_named_batch
from millpond._jobs.owner.commands import Cancel, Enqueue
from millpond._jobs.owner.ordering import decode_fifo
from millpond._jobs.owner.records import WATCHERS_MAX, fifo_of, owned_of
from millpond._jobs.status import Status, status_in
from millpond.tasks._raised import Deadlock
from millpond.tasks._rules.children import unfinished
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, ask_all, read_history
from millpond.tasks._rules.port import ROUNDS_MAX, Port
from millpond.wire.errors import MillpondError
from millpond.wire.jobs import FIFO, JOB

LOANS_MAX: Final = 3
"""How often a search tries to break one cycle by lending a turn again, before it cancels a child."""
READS_MAX: Final = 100_000
"""The most jobs and FIFOs that one search reads, and the most cycles that one step breaks."""
NOTE_MS: Final = 10_000
"""How long a wait for a result counts after its latest search. A waiting body searches every few seconds."""
_AWAITS: Final = "awaits:"


class Waiter(NamedTuple):
    """A running job that waits for a result."""

    call: TaskCall
    wait_id: str
    """It sorts by the start of the wait. It is empty if the wait has a timeout."""


class _Note(NamedTuple):
    """The stored record of what a `Waiter` waits for. Concurrent waits of one job overwrite each other."""

    wait_id: str
    jobs: Sequence[str]


class _Cycle(NamedTuple):
    """The jobs on a chain of waits, all jobs that were read for it, and the ids of its waits for results."""

    ids: Sequence[str] = ()
    statuses: Sequence[Status] = ()
    read: Sequence[Status] = ()
    wait_ids: Sequence[str] = ()


_decode_note: Final = json.Decoder(_Note).decode


class _Node(NamedTuple):
    """The key of a job, a FIFO or a note. With a `ticket`, the job counts only while it has that ticket."""

    key: str
    ticket: str = ""


def awaited_children(history: JobHistory, entry: Entry, now_ms: int) -> list[str]:
    """Return the children for which a step waits, unless a timeout is going to end that wait."""
    if (entry.kind, entry.state) != ("jobs", "waiting") or (entry.until_ms or 0) > now_ms:
        return []
    batch = id_of_named_batch(entry.batch)
    return [id_of_member(batch, at) for at in unfinished(history, entry)]


def _needed_fifo(status: Status) -> str:
    """Return the FIFO whose turn a job needs, now or after its delay."""
    has_turn = owned_of(status).ticket is not None and not status.awaited_fifo
    return "" if has_turn or status.is_final else fifo_of(status)


def _is_current(status: Status, node: _Node) -> bool:
    ticket = owned_of(status).ticket
    return not status.is_final and node.ticket in ("", ticket and ticket.id)


async def _awaited_by(port: Port, status: Status, node: _Node) -> list[_Node]:
    if not _is_current(status, node):  # its descendants may still use its turn
        spent = (it for it in owned_of(status).spent_tickets if it.id == node.ticket)
        return [_Node(FIFO + lent_fifo(it.fifo, status.call.id)) for it in spent]
    if fifo := _needed_fifo(status):
        return [] if status.call.expires_ms else [_Node(FIFO + fifo)]
    if not status.has_steps:
        return []
    history = await read_history(port, status.call, value_bytes_max=0)
    steps = history.steps.values()
    return [_Node(JOB + job) for step in steps for job in awaited_children(history, step, port.now_ms())]


async def _search(port: Port, waiter: str, awaited: Sequence[str], *, follows_notes: bool) -> _Cycle:
    """Return a chain of waits from `awaited` to `waiter`, if there is one."""
    nodes = [_Node(JOB + job) for job in awaited]
    came_from: dict[_Node, _Node | None] = dict.fromkeys(nodes)
    jobs: dict[_Node, Status] = {}
    notes: dict[_Node, _Note] = {}
    while nodes and len(came_from) - len(nodes) < READS_MAX:
        part, nodes = nodes[:TOGETHER], nodes[TOGETHER:]
        for node, stored in zip(part, await port.get([it.key for it in part]), strict=True):
            following = []
            if node.key.startswith(JOB):
                status = status_in(stored)  # a plain job has none while it runs
                is_current = not node.ticket if status is None else _is_current(status, node)
                if status is not None:
                    jobs[node] = status
                if is_current and node.key == JOB + waiter:
                    return _cycle_to(node, came_from, jobs, notes)
                if status is not None:
                    following = await _awaited_by(port, status, node)
                if is_current and follows_notes:
                    following.append(_Node(_AWAITS + node.key.removeprefix(JOB)))
            elif stored.value is not None and node.key.startswith(FIFO):
                fifo = decode_fifo(stored.value)
                following = [_Node(JOB + fifo.job, fifo.first)]
            elif stored.value is not None:
                notes[node] = _decode_note(stored.value)
                following = [_Node(JOB + job) for job in notes[node].jobs]
            new = dict.fromkeys((it for it in following if it not in came_from), node)
            came_from |= new
            nodes += new
    return _Cycle()


def _cycle_to(
    last: _Node, came_from: dict[_Node, _Node | None], jobs: dict[_Node, Status], notes: dict[_Node, _Note]
) -> _Cycle:
    chain = [last]
    while (previous := came_from[chain[-1]]) is not None:
        chain.append(previous)
    chain.reverse()
    return _Cycle(
        ids=[it.key.removeprefix(JOB) for it in chain if it.key.startswith(JOB)],
        statuses=[jobs[it] for it in chain if it in jobs],
        read=list(jobs.values()),
        wait_ids=[notes[it].wait_id for it in chain if it in notes],
    )


async def _find(port: Port, waiter: str, awaited: Sequence[str], *, follows_notes: bool) -> _Cycle:
    """As `_search`. Its reads are no snapshot, so a chain counts only if the next search finds it too."""
    earlier: Sequence[str] = ()
    for _ in range(ROUNDS_MAX):
        cycle = await _search(port, waiter, awaited, follows_notes=follows_notes)
        if cycle.ids == earlier or not cycle.ids:
            return cycle
        earlier = cycle.ids
    return _Cycle()


def _described(cycle: _Cycle) -> str:
    """Name the jobs of a cycle."""
    tasks = {status.call.id: status.call.task for status in cycle.statuses}
    names = [f"{tasks.get(job, 'job')} {job}" for job in (cycle.ids[-1], *cycle.ids)]
    return f"these jobs wait for each other: {' -> '.join(names):.1500}"


async def waits_for(port: Port, job: str, other: str) -> bool:
    """Whether a job cannot end before the other has."""
    return bool((await _find(port, other, [job], follows_notes=True)).ids)


async def check_wait(port: Port, waiter: Waiter, awaited: Sequence[str], *, pause_ms: int = 0) -> None:
    """Raise Deadlock if one of the `awaited` jobs cannot end before the waiter has. Of several waits for
    results in one cycle, only the latest raises it. The waiter checks again after `pause_ms`.
    """
    job, wait_id = waiter.call.id, waiter.wait_id
    if wait_id:
        with suppress(MillpondError):  # the next search repeats it
            await port.put([Put(_AWAITS + job, encode(_Note(wait_id, awaited)), None, pause_ms + NOTE_MS)])
    cycle = await _find(port, job, awaited, follows_notes=bool(wait_id))
    if cycle.ids and all(other < wait_id for other in cycle.wait_ids):
        raise Deadlock(f"{_described(cycle)}. Run the job as a child, with current().call, or do not wait")


async def resolve(port: Port, parent: str, children: Sequence[str]) -> None:
    """Break each cycle through these children. Of its children that wait for a FIFO, the youngest is
    cancelled, so that concurrent searches choose the same. Its siblings in that FIFO are cancelled with it.
    """
    loans = Counter[tuple[str, ...]]()
    for _ in range(READS_MAX):
        cycle = await _find(port, parent, children, follows_notes=False)
        waiting = [status for status in cycle.statuses if _needed_fifo(status)]
        if not waiting:
            return
        loans[ids := tuple(cycle.ids)] += 1
        if loans[ids] <= LOANS_MAX and await _lend_again(port, cycle.statuses):
            continue
        victim = max(map(_rank, waiting))
        reason = f"{_described(cycle)}. Take the values in the same order in all jobs, or enqueue the child"
        commands = [
            Cancel(status.call.id, is_child=True, round=owned_of(status).round, force=True, deadlock=reason)
            for status in cycle.read
            if _rank(status) == victim
        ]
        await ask_all(port, commands[:TOGETHER])  # the next search finds the others


async def _lend_again(port: Port, cycle: Sequence[Status]) -> bool:
    """Give a retried job's turn to descendants that were called after its end. Returns whether any were."""
    jobs = Jobs(port, is_worker=True)
    ids = {status.call.id for status in cycle}
    commands = []
    for status in cycle:
        lender = status.call.lenders.get(status.call.order)
        watchers = [it for it in owned_of(status).watchers if it.step]
        has_room = len(owned_of(status).watchers) < WATCHERS_MAX
        if lender in ids and watchers and has_room and _needed_fifo(status) == status.call.order:
            request = jobs.request(is_stored=True, watcher=replace(watchers[-1], ended_lenders=()))
            commands.append(Enqueue(status.call.id, status.call, request))
    return bool(commands and await jobs.enqueue_owned(commands))


def _rank(status: Status) -> tuple[int, str, str]:
    """Orders children by age. The children of one step that wait for one FIFO have the same rank."""
    call = status.call
    return call.enqueued_ms, call.member.batch if call.member else "", _needed_fifo(status)
