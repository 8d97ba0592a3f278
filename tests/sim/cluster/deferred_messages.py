"""Watches the deferred messages of all work queues in a world, and counts their moves (rule Q17).

unstored-wake   a woken message is leased only once its move is stored
states-differ   a leader with nothing left to store has the state that its coordinator has
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from millpond_broker.core.queues.available_records import Picked
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import Move, Progress
from tests.sim.cluster.world import Anomaly, World

COMPARE_SECONDS: Final = 0.5


@contextmanager
def watching_deferred_messages(world: World) -> Iterator[None]:
    """Raises Anomaly at its end, so that what clients can see of a fault is named first."""
    move, lease = PendingChanges.move, LeaseTable._lease
    compare_at = 0.0
    found: list[Anomaly] = []

    def moving(changes: PendingChanges, each: Move) -> None:
        for _ in range(each.start, each.end):
            world.count("messages woken" if each.ticket else "messages deferred")
        move(changes, each)

    def leasing(table: LeaseTable, worker: str, picked: Picked, now: float) -> Any:
        start, end = picked[0]
        moves = (each for step in table.changes.unstored_steps() for each in step.moves)
        if unstored := [each for each in moves if each.start < end and start < each.end]:
            found.append(Anomaly("unstored-wake", f"{picked} is leased before {unstored}"))
        return lease(table, worker, picked, now)

    def look() -> None:
        nonlocal compare_at
        if world.loop.time() >= compare_at and not found:
            compare_at = world.loop.time() + COMPARE_SECONDS
            found.extend(_differences(world))

    world.on_round.append(look)
    with patch.object(PendingChanges, "move", moving), patch.object(LeaseTable, "_lease", leasing):
        yield
    if found:
        raise found[0]


def _differences(world: World) -> Iterator[Anomaly]:
    brokers = [host.broker for host in world.hosts.values() if host.broker is not None]
    services = [broker._features.queues for broker in brokers if broker._features is not None]
    stored = {
        (key, each.load, each.step): each.progress
        for service in services
        for coordinator in service._coordinators._coordinators._hosted.values()
        if coordinator.host._coordinator is not None
        for key, each in coordinator._machine._stored.items()
    }
    for service in services:
        for key, dispatcher in service._dispatchers._running.items():
            table = dispatcher.table
            if table is None or any(table.changes.unstored_steps()):
                continue
            writer = dispatcher._step_writer
            if (theirs := stored.get((key, writer._load, writer._step))) is not None:
                world.count("states compared")
                if (ours := _essence(table.progress)) != _essence(theirs):
                    told = f"at {world.loop.time():.3f}, {key} has {ours}, and stored is {_essence(theirs)}"
                    yield Anomaly("states-differ", told)


def _essence(progress: Progress) -> tuple[object, ...]:
    attempts = {offset: (entry.failures, entry.deaths) for offset, entry in progress.redeliveries.items()}
    return progress.head, [*progress.passed], attempts, progress.slots, [*progress.deferred.rows()]
