"""Faults of disks that only a whole cluster can bear, and what is promised about them.

rot         a bit turns in every replica of a partition, each in other records. Nothing may be lost, and
            a run is not over before all of it is repaired (rule 48); but see `mixed/giving_up.py`
held-up     a disk that stays full stops no partition whose other replicas are enough (rule 40). Judged
            where no other fault can delay the controller
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segment import segment_path
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.topics import CHANGES
from tests.sim.cluster.world import Anomaly, World
from tests.sim.disk import SimulatedCrash

ROT: Final = "rot"
STAYS_FULL: Final = "disk stays full"
FULL_SECONDS: Final = 8.0
HELD_UP_SECONDS: Final = 4.0
"""For which a replica without room may stay in the ISR. It would leave for its lag after ten."""
CALM: Final = frozenset({STAYS_FULL, "client dies", *CHANGES})
POLL_SECONDS: Final = 0.25
AROUND_BYTES: Final = 32
"""So many bytes tell whether a file is still the one that was struck."""

Key = tuple[bytes, int]


class _Spot(NamedTuple):
    """Damaged bytes."""

    host: BrokerHost
    path: Path
    position: int
    data: bytes

    @classmethod
    def at(cls, host: BrokerHost, path: Path, position: int) -> _Spot:
        file = host.disk.open(path)
        try:
            return cls(host, path, position, file.read_at(position, AROUND_BYTES))
        finally:
            file.close()

    def is_there(self) -> bool:
        try:
            return self.at(self.host, self.path, self.position) == self
        except FileNotFoundError:
            return False
        except (OSError, SimulatedCrash):  # nobody knows
            return True


class Disks:
    """Strikes, and judges, in a run with these `kinds` of faults."""

    def __init__(self, world: World, kinds: Collection[str], *, shares: bool) -> None:
        """`shares`: other faults corrupt logs, too. Each partition is then struck by them, or by rot."""
        self._world = world
        self._random = Random(f"disks {world.seed}")
        self._rots, self._shares = ROT in kinds, shares
        self._is_calm = CALM.issuperset(kinds)
        self._spots: dict[Key, list[_Spot]] = {}
        self._full: BrokerHost | None = None
        # Since when, and in which partition epoch, a replica on the full disk lacks room.
        self._lacking: dict[Key, tuple[float, int]] = {}
        if self._rots:
            world.scrub_pause_ms = self._random.choice((1000, 5000))
            world.is_repaired = lambda: not any(map(self._is_rotten, list(self._spots)))

    # --- rot --------------------------------------------------------------------------------------------

    def may_rot(self, key: Key) -> bool:
        """Whether rot may strike this partition, and so nothing else may corrupt it."""
        return self._rots and (not self._shares or Random(f"rot {self._world.seed} {key}").random() < 0.5)

    def rot(self) -> None:
        """Strike one partition whose replicas are all whole and in sync."""
        whole = [
            (key, logs)
            for topic_id, topic in self._world.image.topics.items()
            for number, state in enumerate(topic.partitions)
            if self.may_rot(key := (topic_id, number)) and not self._is_rotten(key)
            if len(logs := self._logs(key, state.isr)) == len(state.replicas) > 1
            if all(log.log_start < log._checkpoint.stored.high_watermark for _, log in logs)
            if not any(log.is_replacing for _, log in logs)  # its positions are not those of its files
        ]
        if not whole:
            return
        key, logs = self._random.choice(whole)
        # What a checkpoint does not cover yet looks like an interrupted write after a crash.
        start = max(log.log_start for _, log in logs)
        end = min(log._checkpoint.stored.high_watermark for _, log in logs)
        taken: list[range] = []
        for host, log in logs:
            with suppress(OSError, LogDamaged, SimulatedCrash):  # other faults are at work
                self._corrupt(key, host, log, range(start, end), taken)
        self._world.count(f"rot in {len(taken)} of {len(logs)}")

    def _corrupt(self, key: Key, host: BrokerHost, log: Log, within: range, taken: list[range]) -> None:
        """Turn a bit in a batch that has none of the offsets that are `taken`."""
        free = [
            (offsets, stored)
            for stored in log._segments.batches_from(within.start)
            if (offsets := range(stored.batch.header.base_offset, stored.batch.header.next_offset))[-1]
            in within
            if all(other.stop <= offsets.start or offsets.stop <= other.start for other in taken)
        ]
        if free:
            offsets, stored = self._random.choice(free)
            base = max(info.base_offset for info in log.segments() if info.base_offset <= offsets.start)
            path = segment_path(log.directory, base)
            position = self._random.randrange(stored.position, stored.end_position)
            host.disk.flip_bit(path, 8 * position + self._random.randrange(8))
            taken.append(offsets)
            self._world.rotted.setdefault(key, []).append(offsets)
            self._spots.setdefault(key, []).append(_Spot.at(host, path, max(0, position - AROUND_BYTES + 1)))

    def _is_rotten(self, key: Key) -> bool:
        spots = [spot for spot in self._spots.pop(key, ()) if spot.is_there()]
        if spots:
            self._spots[key] = spots
        return bool(spots)

    def _logs(self, key: Key, members: Collection[int]) -> list[tuple[BrokerHost, Log]]:
        found = []
        for host in (self._world.hosts[member] for member in members):
            partitions = None if host.broker is None else host.broker._partitions
            partition = None if partitions is None else partitions._held.get(key)
            log = None if partition is None else partition.log
            if log is not None and log.corruption is None and log.failure is None:
                found.append((host, log))
        return found

    # --- a full disk ------------------------------------------------------------------------------------

    def fill(self, host: BrokerHost) -> None:
        """Another program takes all the room of one disk, for longer than anybody should have to wait."""
        if self._full is not None:
            return
        disk, self._full = host.disk, host
        disk.capacity_bytes = 1 << 40
        disk.capacity_bytes -= disk._room()
        disk.lacked_room.clear()
        self._lacking.clear()
        self._look(host, self._world.loop.time() + FULL_SECONDS)

    def _look(self, host: BrokerHost, until: float) -> None:
        world = self._world
        if world.loop.time() >= until or host.disk.capacity_bytes is None:
            host.disk.capacity_bytes = self._full = None
            return
        world.loop.call_later(POLL_SECONDS, self._look, host, until)
        if self._is_calm:
            self._judge(host)

    def _judge(self, host: BrokerHost) -> None:
        world, now = self._world, self._world.loop.time()
        lacked = {path.parent for path in host.disk.lacked_room if path.suffix == ".log"}
        host.disk.lacked_room.clear()
        for topic_id, topic in world.image.topics.items():
            for number, state in enumerate(topic.partitions):
                key = topic_id, number
                is_in_the_way = host.broker_id in state.isr and len(state.isr) > topic.min_insync
                since, epoch = self._lacking.pop(key, (None, None))
                if not is_in_the_way:
                    continue
                if since is not None and epoch == state.partition_epoch:
                    self._lacking[key] = since, epoch
                    if now - since > HELD_UP_SECONDS:
                        told = f"broker {host.broker_id} has no room for {topic.name}-{number}: {state}"
                        world.failure = world.failure or Anomaly("held-up", told)
                elif any(log.directory in lacked for _, log in self._logs(key, (host.broker_id,))):
                    world.count("lacked room")
                    self._lacking[key] = now, state.partition_epoch


def forgettable(log: Log) -> list[tuple[Path, int]]:
    """The places at which a log can end without a trace of what followed: its last batches, which no
    checkpoint counts yet.
    """
    last = log._segments.last
    first = max(log._checkpoint.current.durable_end, last.base_offset)
    with suppress(OSError, LogDamaged, SimulatedCrash):  # other faults are at work
        batches = log._segments.batches_from(first) if first < log.log_end else ()
        return [(last.path, each.position) for each in batches if each.batch.header.base_offset >= first]
    return []
