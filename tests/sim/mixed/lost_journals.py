"""A power loss after which one broker's journal is missing, cut or damaged (rule 72).

It is always the same broker, so other replicas have all that was committed, and nothing may be lost.

journal-unreported    the broker reports the loss of anything that its list of files has
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

from millpond_broker.replication import group_sync
from millpond_broker.storage import journal
from millpond_broker.storage.journal_ends import read_listed
from millpond_broker.storage.set_aside import DAMAGED_JOURNAL, copies_in
from tests.sim.cluster.disks import STAYS_FULL
from tests.sim.cluster.nemesis import BAD_DISKS
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, RunContext

NOT_BESIDE: Final = frozenset({*BAD_DISKS, STAYS_FULL, "disk full", "sync fails"})
"""The first may corrupt the other copies. With the rest, a broker cannot mark the loss, and does
not start.
"""
EVERY_SECONDS: Final = 2.5


class JournalFaults:
    """Strikes now and then until faults end."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._world = context.world
        self._random = Random(f"journal thief {context.world.seed}")
        self._victim = self._random.choice(list(context.world.hosts.values()))
        self._unreported: str | None = None
        """What was last done to the journal, until the broker has reported it."""
        if NOT_BESIDE.isdisjoint(context.faults):
            context.patches.enter_context(patch.multiple(group_sync, OWN_SYNCS_MAX=0, JOURNAL_LOGS_MIN=1))
            context.awaited.append(self._outstanding)
            self._plan()

    def _plan(self) -> None:
        self._world.loop.call_later(self._random.uniform(0.5, 1.5) * EVERY_SECONDS, self._strike)

    def _strike(self) -> None:
        if self._context.phase is not Phase.BUSY:
            return
        self._plan()
        victim = self._victim
        if not victim.is_ready or victim.disk._crashed or any(self._outstanding()):
            return
        is_everywhere = self._context.knob(self._random, "power fails everywhere", False, True)
        for host in self._world.hosts.values() if is_everywhere else [victim]:
            host.kill(power=True)
        self._world.lossy_replicas.update(
            (victim.broker_id, (topic_id, number))
            for topic_id, topic in self._world.image.topics.items()
            for number in range(len(topic.partitions))
        )
        for path in copies_in(victim.disk, DATA_DIR):  # as an administrator has by now
            if path.name == DAMAGED_JOURNAL:
                victim.disk.unlink(path)
        if files := journal.journal_files(victim.disk, DATA_DIR):
            self._corrupt(*self._random.choice(sorted(files.items())))

    def _corrupt(self, path: Path, number: int) -> None:
        disk = self._victim.disk
        listed_bytes = read_listed(disk, DATA_DIR).synced_bytes.get(number, 0)
        is_listed = listed_bytes > 0 and not path.suffix
        how = self._context.knob(self._random, "journal is", "removed", "cut", "damaged")
        if how == "removed" or not is_listed:
            disk.unlink(path)
            disk.sync_directory(DATA_DIR)
        elif how == "cut":
            disk.cut(path, self._random.randrange(listed_bytes))
        else:
            in_last_record = listed_bytes - 1
            position = self._random.choice((in_last_record, self._random.randrange(listed_bytes)))
            # The file may still have the last damage, which flipping the same bit would repair.
            disk.flip_bit(path, 8 * position + self._world.counts.get("journals damaged", 0) % 8)
        if is_listed:
            self._unreported = f"{path} of broker {self._victim.broker_id} was {how}"
        self._world.note(f"strikes: {self._unreported or 'a journal that is not listed yet'}")
        self._world.count(f"journals {how}" if is_listed else "journals removed before they were listed")

    def _outstanding(self) -> Iterator[Anomaly]:
        broker = self._victim.broker
        copies = () if broker is None or broker._partitions is None else broker._partitions.set_aside
        problems = () if broker is None else broker.health_monitor.current
        is_marked = any(path.name == DAMAGED_JOURNAL for path in copies)
        if is_marked and any(problem.kind == "records_set_aside" for problem in problems):
            self._unreported = None
        if self._unreported is not None:
            yield Anomaly("journal-unreported", self._unreported)
