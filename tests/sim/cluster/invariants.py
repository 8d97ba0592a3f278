"""What holds at every moment of a run, looked at from outside by somebody who sees everything.

Looked at after every round of callbacks; partitions of which nothing moved are passed over. Records below a
high watermark are compared once on each replica, and again, all of them, on each new leader.

    one-leader              one leader for each leader epoch, in one start of one broker
    monotone-hw             the high watermark does not move back within an epoch
    log-matching            below its high watermark a replica has what was committed there
    leader-completeness     a new leader has everything that was committed before it
    isr-reaches-hw          so has every registered member of ISR and ELR that is there, and cut nothing;
                            one whose disk forgot is marked as unverified
    producers-known         a new leader knows each producer's last committed batch, also a deleted one, or
                            knows that it has yet to fetch it (rule 16)
    maximal-isr             the leader of the latest epoch counts whoever the controller may elect
    acknowledged            what is acknowledged to all is committed
    uncommitted-read        what a reader is given is committed
    log-start               a log begins where somebody had it trimmed, and not further on; brokers trim
                            those of their coordinators by themselves
    stale-leader            one that was paused, and fenced for it, acknowledges nothing (rule 39)
    round-ends              a step is due only in a round whose end is scheduled (rule 75)

In a run that may lose records, a new leader of a user's topic decides anew what is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from millpond.wire.records.header import KEYED_ID_MIN, NO_PRODUCER_ID
from millpond_broker.core.cluster.internal_topics import is_internal
from millpond_broker.core.metadata.apply import BrokerState, MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.replication.leader import Acks, Leader
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import LogDamaged
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.world import Anomaly, World

READ_BYTES: Final = 1 << 20

Key = tuple[bytes, int]


class Committed(NamedTuple):
    """A batch below a high watermark."""

    next_offset: int
    leader_epoch: int
    crc: int
    by: str
    """Who had it there first."""
    producer_id: int


@dataclass
class _Truth:
    """What is known to be committed in a partition."""

    is_compacted: bool = False
    batches: dict[int, Committed] = field(default_factory=dict)
    """By base offset."""
    last_batches: dict[int, int] = field(default_factory=dict)
    """By producer id, the base offset of its last batch or marker."""
    has_holes: bool = False
    """Some of it could not be read where it was committed."""
    high_watermark: int = 0
    leaders: dict[int, str] = field(default_factory=dict)
    """By leader epoch, the start of a broker."""
    by_epoch: dict[int, int] = field(default_factory=dict)
    """The high watermark of each leader epoch."""


@dataclass(slots=True)
class _Seen:
    """What a replica was last seen with."""

    partition: Partition
    leader: Leader[Any] | None = None
    following: Any = None
    log: Log | None = None
    knows: Any = None
    """Who has the high watermark in this role, past the properties that would be most of the work."""
    high_watermark: int = -1
    log_end: int = -1
    durable_end: int = -1
    compared_to: int = 0
    """The end of what was compared."""

    def note(self, partition: Partition) -> None:
        """That is how it is now."""
        self.leader, self.log, self.high_watermark = partition.leader, partition.log, partition.high_watermark
        self.following = following = partition.following
        self.knows = self.leader._ends if self.leader else following._machine if following else partition
        if partition.log is not None:
            self.log_end, self.durable_end = partition.log.log_end, partition.log.durable_end


def _moved(replicas: Iterable[_Seen]) -> list[_Seen]:
    """Those of which anything has moved. Asked after each round: by far the most frequent lines of a run."""
    return [
        seen
        for seen in replicas
        if seen.knows.high_watermark != seen.high_watermark
        or (now := seen.partition).leader is not seen.leader
        or now.following is not seen.following
        or (log := now.log) is not seen.log
        or (log is not None and (log.log_end != seen.log_end or log.durable_end != seen.durable_end))
    ]


class Invariants:
    """Checks the invariants of replication after every round of callbacks. `look` raises Anomaly."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._truths: dict[Key, _Truth] = {}
        self._seen: dict[int, dict[Partition, _Seen]] = {broker_id: {} for broker_id in world.hosts}
        self._machines = [(host, self._seen[host.broker_id]) for host in world.hosts.values()]
        self._version = 0
        self.trimmed: dict[Key, int] = {}
        """Before which offset somebody wants records gone."""
        self.only_pauses = False
        """Brokers are paused, and nothing else happens to them: then stale leaders are silent."""
        self.on_leader: Callable[[BrokerHost, Partition], None] = lambda *_told: None
        """Told of each leader whose log or high watermark has moved."""
        self.may_lose = False
        """Whether users' topics may lose committed records."""
        self.on_lost: Callable[[BrokerHost, Partition, int], None] = lambda *_told: None
        """Told of each new leader that lacks the committed records from an offset on."""
        self.on_deposed: Callable[[BrokerHost, Partition], None] = lambda *_told: None
        """As `on_leader`, for one that has a successor: what it still commits is lost."""
        world.on_answered = self.answered
        world.on_gone.append(self._gone)

    def committed_end(self, key: Key) -> int:
        """The greatest high watermark that any leader had."""
        return self._truth(key).high_watermark

    def look(self) -> None:
        """After a round."""
        moved: dict[Key, None] = {}
        ran = self._world.loop.ran
        for host, seen in self._machines:
            if host.owner not in ran or host.broker is None or host.broker._partitions is None:
                continue
            rounds = host.broker._partitions.rounds
            if not rounds.is_open and any(stage.due for stage in rounds._stages):
                raise Anomaly("round-ends", f"broker {host.broker_id} has a step that no round will run")
            held = [*host.broker._partitions._held.values()]
            if held != [*seen]:
                current = {each: seen.get(each) or _Seen(each, knows=each) for each in held}
                seen.clear()
                seen.update(current)
            for known in _moved(seen.values()):
                self._look_at(host, known.partition, known)
                moved[known.partition.key] = None
        image = self._world.voters.snapshots[self._world.voters.last_index]
        if image.version != self._version:
            self._version = image.version
            for key, truth in self._truths.items():
                truth.is_compacted |= _is_compacted(image, key)
            moved = {
                (topic.topic_id, number): None
                for topic in image.topics.values()
                for number in range(len(topic.partitions))
            }
        for key in moved:
            self._look_at_members(image, key)

    def look_again(self, broker_id: int, log: Log) -> None:
        """Something else of this log has changed than what is compared after each round."""
        for seen in self._seen[broker_id].values():
            if seen.log is log:
                seen.log_end = -1

    # --- one replica --------------------------------------------------------------------------------------

    def _look_at(self, host: BrokerHost, partition: Partition, seen: _Seen) -> None:
        log, leader = partition.log, partition.leader
        high_watermark = partition.high_watermark
        key = partition.key
        if log is None or log.failure is not None:
            seen.note(partition)
            return
        where = f"broker {host.broker_id}, {partition.name.topic}-{partition.name.partition}"
        if leader is not None:
            self._look_at_leader(host, partition, seen, where)
        truth = self._truth(key)
        if log.log_start > self.trimmed.get(key, 0) and not is_internal(key[0]):
            told = f"{where} begins at {log.log_start}, trimmed to {self.trimmed.get(key, 0)}"
            raise Anomaly("log-start", told)
        if self._is_outdated(partition, truth):
            if leader is not None:
                self.on_deposed(host, partition)
            seen.note(partition)
            return
        start = max(min(seen.compared_to, log.log_end), log.log_start)
        self._compare(log, start, min(high_watermark, truth.high_watermark), truth, where)
        if leader is not None:
            # A restore lets an empty log begin later, which commits nothing. After a fail-over it asks again.
            if not (partition.options.is_restoring and log.log_start == high_watermark):
                self._commit(log, high_watermark, truth, where)
            self.on_leader(host, partition)
        seen.compared_to = max(start, high_watermark)
        seen.note(partition)

    def _may_lose(self, key: Key) -> bool:
        return self.may_lose and not is_internal(key[0])

    def _is_outdated(self, partition: Partition, truth: _Truth) -> bool:
        """Whether a replica may have records below its high watermark that the partition has lost."""
        if not self._may_lose(partition.key):
            return False
        if partition.leader is None:
            return True  # it is compared when it leads
        return partition.leader.config.leader_epoch < max(truth.leaders)

    def _forget_lost(self, host: BrokerHost, partition: Partition, truth: _Truth) -> None:
        """Take a new leader's log for the truth, from where it differs."""
        log = partition.log
        assert log is not None, "it was opened"
        differs = (
            base
            for base, batch in truth.batches.items()
            if base >= log.log_start and log.epochs.at(base) != batch.leader_epoch
        )
        end = min([log.log_end, *differs])
        if end < truth.high_watermark:
            truth.batches = {base: batch for base, batch in truth.batches.items() if base < end}
            truth.high_watermark = end
            self.on_lost(host, partition, end)

    def _look_at_leader(self, host: BrokerHost, partition: Partition, seen: _Seen, where: str) -> None:
        log, leader = partition.log, partition.leader
        assert log is not None, "it was opened"
        assert leader is not None, "it leads"
        truth = self._truth(partition.key)
        epoch, high_watermark = leader.config.leader_epoch, leader.high_watermark
        assert host.owner is not None, "it runs"
        who = truth.leaders.setdefault(epoch, host.owner.name)
        if who != host.owner.name:
            raise Anomaly("one-leader", f"{where}: epoch {epoch} is led by {who} and {host.owner.name}")
        if epoch not in truth.by_epoch and not self._is_outdated(partition, truth):
            if self._may_lose(partition.key):
                self._forget_lost(host, partition, truth)
            self._complete(log, truth, f"{where}, new leader of epoch {epoch}")
            if not self._may_lose(partition.key):
                _check_producers(log, truth, f"{where}, new leader of epoch {epoch}")
            seen.compared_to = truth.high_watermark
        known = truth.by_epoch.get(epoch, 0)
        if high_watermark < known:
            raise Anomaly("monotone-hw", f"{where}: {high_watermark} after {known} in epoch {epoch}")
        truth.by_epoch[epoch] = high_watermark

    def _commit(self, log: Log, high_watermark: int, truth: _Truth, where: str) -> None:
        """A leader's high watermark moved: what lies below it is committed, now at the latest."""
        end = start = max(truth.high_watermark, log.log_start)
        for base, batch in _batches(log, start, high_watermark, where):
            truth.batches[base] = batch
            if NO_PRODUCER_ID < batch.producer_id < KEYED_ID_MIN:
                truth.last_batches[batch.producer_id] = base
            end = batch.next_offset
        truth.has_holes |= end < high_watermark
        truth.high_watermark = max(truth.high_watermark, high_watermark)

    def _complete(self, log: Log, truth: _Truth, where: str) -> None:
        if log.corruption is not None:
            return  # the only one there is: it serves what is intact (rule 15)
        if log.log_end < truth.high_watermark:
            told = f"{where}: its log ends at {log.log_end}, and {truth.high_watermark} is committed"
            raise Anomaly("leader-completeness", told)
        self._compare(log, log.log_start, truth.high_watermark, truth, where, name="leader-completeness")

    def _compare(
        self, log: Log, start: int, end: int, truth: _Truth, where: str, *, name: str = "log-matching"
    ) -> None:
        if truth.is_compacted:  # each replica has batches of its own: see `mixed.judge`
            return
        for base, batch in _batches(log, start, end, where):
            known = truth.batches.get(base)
            if known is None and truth.has_holes:
                known = truth.batches[base] = batch
            if known is None or known[:3] != batch[:3]:
                raise Anomaly(name, f"{where}: {batch} at {base}, where {known} was committed")

    # --- what the metadata says ---------------------------------------------------------------------------

    def _look_at_members(self, image: MetadataImage, key: Key) -> None:
        topic = image.topics.get(key[0])
        if topic is not None and key[1] < len(topic.partitions):
            state = topic.partitions[key[1]]
            self._look_at_ends(image, topic, state, key)
            self._look_at_maximal(topic, state, key)

    def _look_at_ends(self, image: MetadataImage, topic: TopicImage, state: PartitionImage, key: Key) -> None:
        if topic.config.flush != "commit" or self._may_lose(key):
            return
        truth = self._truth(key)
        cut = {cut.broker_id for cut in state.cuts}
        for member in (*state.isr, *state.elr):
            partition = self._registered(image, member, key)
            if member in cut or partition is None or partition.log is None:
                continue
            if member in state.unverified and (member, key) in self._world.lossy_replicas:
                continue
            log = partition.log
            # A replica that is not intact says so, and takes no part until it has left.
            is_intact = log.failure is None and log.corruption is None and not partition.damage.has_lost
            if is_intact and log.durable_end < truth.high_watermark:
                told = f"broker {member} has {topic.name}-{key[1]} up to {log.durable_end}"
                raise Anomaly("isr-reaches-hw", f"{told}, and {truth.high_watermark} is committed: {state}")

    def _look_at_maximal(self, topic: TopicImage, state: PartitionImage, key: Key) -> None:
        if state.leader is None or len(state.isr) < topic.min_insync_of(len(state.replicas)):
            return
        partition = self._partition(state.leader, key)
        if partition is None or partition.leader is None:
            return
        leader = partition.leader
        if leader.config.leader_epoch != state.leader_epoch:
            return
        eligible = () if leader.isr_tracker.committed.has_elr else state.elr  # else it commits nothing
        missing = {*state.isr, *eligible} - leader.isr_tracker.maximal
        if missing:
            told = f"{topic.name}-{key[1]}: {sorted(missing)} of {state}"
            raise Anomaly("maximal-isr", f"{told} is not in {sorted(leader.isr_tracker.maximal)}")

    def _registered(self, image: MetadataImage, broker_id: int, key: Key) -> Partition | None:
        """A broker's replica, if the start that runs is the one that the metadata knows."""
        partition, known = self._partition(broker_id, key), image.brokers.get(broker_id)
        broker = self._world.hosts[broker_id].broker
        if partition is None or known is None or broker is None or broker._partitions is None:
            return None
        return partition if known.incarnation == broker._partitions._options.incarnation else None

    def _partition(self, broker_id: int, key: Key) -> Partition | None:
        host = self._world.hosts[broker_id]
        if host.owner is None or host.broker is None or host.broker._partitions is None:
            return None
        return host.broker._partitions._held.get(key)

    # --- what else happens --------------------------------------------------------------------------------

    def acknowledged(self, key: Key, end: int, who: str) -> None:
        """A producer was told that everything below `end` is with all."""
        known = self._truth(key).high_watermark
        if end > known:
            raise Anomaly("acknowledged", f"{who} up to {end}, and {known} is committed")

    def was_read(self, key: Key, end: int, who: str) -> None:
        """A reader was given records up to there."""
        known = self._truth(key).high_watermark
        if end > known:
            raise Anomaly("uncommitted-read", f"{who} read up to {end}, and {known} is committed")

    def answered(self, host: BrokerHost, key: Key, acks: Acks) -> None:
        """A broker acknowledges a batch now. What all have, it may at any time."""
        leaders = self._truth(key).leaders
        if acks is not Acks.LEADER or not leaders or host.owner is None:
            return
        epoch, who = max(leaders.items())
        if who == host.owner.name:
            return
        self._world.count("stale acknowledgements")
        # Who lost a leadership otherwise has its lease, and up to a session to hear of it.
        if self.only_pauses and self._is_fenced(host):
            told = f"{host.owner.name} acknowledges to a producer what {who}, in epoch {epoch}, lacks"
            self._world.failure = self._world.failure or Anomaly("stale-leader", told)

    def _is_fenced(self, host: BrokerHost) -> bool:
        image = self._world.voters.snapshots[self._world.voters.last_index]
        broker = image.brokers.get(host.broker_id)
        return broker is not None and broker.state is BrokerState.FENCED

    def _gone(self, host: BrokerHost) -> None:
        """What the next process has is looked at anew."""
        self._seen[host.broker_id].clear()

    def _truth(self, key: Key) -> _Truth:
        truth = self._truths.get(key)
        if truth is None:
            truth = self._truths[key] = _Truth(is_compacted=_is_compacted(self._world.image, key))
        return truth


def _check_producers(log: Log, truth: _Truth, where: str) -> None:
    if log.corruption is not None:
        return  # it refuses appends (rule 15)
    for producer_id, offset in truth.last_batches.items():
        if offset >= log.producers.lacks_below and log.producers.get(producer_id) is None:
            raise Anomaly(
                "producers-known", f"{where}: producer {producer_id} wrote at {offset}, and is unknown"
            )


def _is_compacted(image: MetadataImage, key: Key) -> bool:
    topic = image.topics.get(key[0])
    return topic is not None and topic.config.cleanup_policy != "delete"


def _batches(log: Log, start: int, end: int, where: str) -> list[tuple[int, Committed]]:
    """The batches of a log from one offset to another, which are where batches end. Read without its reader,
    which would remember what it found; up to where a disk has gone bad.
    """
    found: list[tuple[int, Committed]] = []
    try:
        for stored in log._segments.batches_from(start, READ_BYTES) if start < end else ():
            header = stored.batch.header
            if header.base_offset >= end:
                break
            batch = Committed(header.next_offset, header.leader_epoch, header.crc, where, header.producer_id)
            found.append((header.base_offset, batch))
    except (LogDamaged, OSError):
        pass
    return found
