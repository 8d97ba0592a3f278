"""Finds jobs that wait for each other through their order values (rule J23).

A job waits for its children, and for its line. A line waits for its first job. `passes` searches these waits
after it has enqueued children, and `waiting` while a body waits for a result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from millpond._jobs.call import lent_line
from millpond._jobs.history import Entry, JobHistory
from millpond._jobs.ids import id_of_member, id_of_named_batch
from millpond._jobs.owner.commands import Cancel, Enqueue
from millpond._jobs.owner.ordering import decode_line
from millpond._jobs.owner.records import WATCHERS_MAX, line_of, owned_of
from millpond._jobs.status import Status, decode_status
from millpond.tasks._raised import Deadlock
from millpond.tasks._rules.children import unfinished
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, ask_all, read_history
from millpond.tasks._rules.port import ROUNDS_MAX, Port
from millpond.wire.jobs import JOB, LINE

READS_MAX: Final = 100_000
"""The most jobs and lines that one search reads, and the most cycles that one step breaks."""


class _Node(NamedTuple):
    """The key of a job or a line. With a `ticket`, the job counts only while it has that ticket."""

    key: str
    ticket: str = ""


def awaited_children(history: JobHistory, entry: Entry, now_ms: int) -> list[str]:
    """Return the children for which a step waits, unless a timeout is going to end that wait."""
    if (entry.kind, entry.state) != ("jobs", "waiting") or (entry.until_ms or 0) > now_ms:
        return []
    batch = id_of_named_batch(entry.batch)
    return [id_of_member(batch, at) for at in unfinished(history, entry)]


def _needed_line(status: Status) -> str:
    """Return the line whose turn a job needs, now or after its delay."""
    has_turn = owned_of(status).ticket is not None and not status.awaited_line
    return "" if has_turn or status.is_final else line_of(status)


def _is_current(status: Status, node: _Node) -> bool:
    ticket = owned_of(status).ticket
    return not status.is_final and node.ticket in ("", ticket and ticket.id)


async def _awaited_by(port: Port, status: Status, node: _Node) -> list[_Node]:
    if not _is_current(status, node):  # its descendants may still use its turn
        spent = (it for it in owned_of(status).spent_tickets if it.id == node.ticket)
        return [_Node(LINE + lent_line(it.line, status.call.id)) for it in spent]
    if line := _needed_line(status):
        return [] if status.call.expires_ms else [_Node(LINE + line)]
    if not status.has_steps:
        return []
    history = await read_history(port, status.call, value_bytes_max=0)
    steps = history.steps.values()
    return [_Node(JOB + job) for step in steps for job in awaited_children(history, step, port.now_ms())]


async def _search(port: Port, waiter: str, awaited: Sequence[str]) -> tuple[list[Status], list[Status]]:
    """Return the jobs on a chain of waits from `awaited` to `waiter`, if any, and all jobs that were read."""
    nodes = [_Node(JOB + job) for job in awaited]
    came_from: dict[_Node, _Node | None] = dict.fromkeys(nodes)
    jobs: dict[_Node, Status] = {}
    while nodes and len(came_from) - len(nodes) < READS_MAX:
        part, nodes = nodes[:TOGETHER], nodes[TOGETHER:]
        for node, stored in zip(part, await port.get([it.key for it in part]), strict=True):
            if stored.value is None:
                continue
            if node.key.startswith(LINE):
                line = decode_line(stored.value)
                following = [_Node(JOB + line.job, line.first)]
            else:
                status = jobs[node] = decode_status(stored.value)
                if status.call.id == waiter and _is_current(status, node):
                    chain = [node]
                    while (previous := came_from[chain[-1]]) is not None:
                        chain.append(previous)
                    return [jobs[it] for it in reversed(chain) if it in jobs], list(jobs.values())
                following = await _awaited_by(port, status, node)
            new = dict.fromkeys((it for it in following if it not in came_from), node)
            came_from |= new
            nodes += new
    return [], []


async def _find(port: Port, waiter: str, awaited: Sequence[str]) -> tuple[list[Status], list[Status]]:
    """As `_search`. Its reads are no snapshot, so a chain counts only if the next search finds it too."""
    earlier: list[str] = []
    for _ in range(ROUNDS_MAX):
        cycle, read = await _search(port, waiter, awaited)
        ids = [status.call.id for status in cycle]
        if ids == earlier or not ids:
            return cycle, read
        earlier = ids
    return [], []


def _described(cycle: Sequence[Status]) -> str:
    """Name the jobs of a cycle."""
    names = [f"{status.call.task} {status.call.id}" for status in (cycle[-1], *cycle)]
    return f"these jobs wait for each other through their order values: {' -> '.join(names):.1500}"


async def check_wait(port: Port, waiter: str, job: str) -> None:
    """Raise Deadlock if `job` cannot end before `waiter` has."""
    cycle, _ = await _find(port, waiter, [job])
    if cycle:
        raise Deadlock(f"{_described(cycle)}. Run the job as a child, with current().call")


async def resolve(port: Port, parent: str, children: Sequence[str]) -> None:
    """Break each cycle through these children. Of its children that wait for a line, the youngest is
    cancelled, so that concurrent searches choose the same. Its siblings in that line are cancelled with it.
    """
    for _ in range(READS_MAX):
        cycle, read = await _find(port, parent, children)
        waiting = [status for status in cycle if _needed_line(status)]
        if not waiting:
            return
        if await _lend_again(port, cycle):
            continue
        victim = max(map(_rank, waiting))
        reason = f"{_described(cycle)}. Take the values in the same order in all jobs, or enqueue the child"
        commands = [
            Cancel(status.call.id, is_child=True, round=owned_of(status).round, force=True, deadlock=reason)
            for status in read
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
        if lender in ids and watchers and has_room and _needed_line(status) == status.call.order:
            request = jobs.request(is_stored=True, watcher=replace(watchers[-1], ended_lenders=()))
            commands.append(Enqueue(status.call.id, status.call, request))
    return bool(commands and await jobs.enqueue_owned(commands))


def _rank(status: Status) -> tuple[int, str, str]:
    """Orders children by age. The children of one step that wait for one line have the same rank."""
    call = status.call
    return call.enqueued_ms, call.member.batch if call.member else "", _needed_line(status)
