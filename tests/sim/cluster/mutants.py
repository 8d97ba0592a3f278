"""Planted bugs: production code with one thing wrong, which a run has to notice, by the name of what broke.

A row of `MUTANTS` says what is replaced by what, with which faults it is looked for, and the seed that found
it; the same seed is clean without it.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any, Final
from unittest.mock import patch

from millpond._core.consumer import fetcher
from millpond._core.producer import batch as pending_batch
from millpond._core.producer import partition_queue
from millpond_broker.cluster import heartbeats
from millpond_broker.core.cluster import clocks, planner
from millpond_broker.core.metadata import partition_transitions
from millpond_broker.core.replication import follower, follower_progress, isr, leader, rounds
from millpond_broker.core.replication.messages import Acknowledgement, Serving
from millpond_broker.core.storage import producer_state
from millpond_broker.replication import (
    full_disk,
    latest_batches,
    partition,
    replica_manager,
    scrubber,
    segment_repairer,
)
from millpond_broker.storage import group_commit, journal, journal_file, missing, shared_sync
from tests.sim.cluster.disks import ROT, STAYS_FULL
from tests.sim.cluster.firewall import BLOCKED
from tests.sim.cluster.nemesis import Mix
from tests.sim.cluster.run import Plan, Report, Run, run
from tests.sim.cluster.workload import SdkWorkload
from tests.support.small_bounds import LONG_ROUNDS_FROM

FAULTS: Final = ("kill", "power", "isolate leader", "pause", "break", "power all")


@dataclass(frozen=True)
class Mutant:
    """A planted bug, and the faults under which a run has to notice it.

    `anomalies`: by which of them it may be noticed.
    """

    name: str
    owner: Any
    attribute: str
    replacement: Any
    anomalies: tuple[str, ...]
    found_by: int
    kinds: tuple[str, ...] = FAULTS
    every_seconds: float = 0.7
    seconds: float = 12.0
    clients: str = "models"
    """Or "sdk", where it is the SDK that something is wrong with, or that finds it."""
    has_group: bool = False
    has_queue: bool = False
    scenario: Callable[[Run], None] | None = None
    """What happens instead of faults."""
    also: tuple[Any, str, Any] | None = None
    """A second guard that would hide the bug: its owner, attribute and replacement."""

    def check_applies(self) -> None:
        """Fail if something that the bug replaces no longer exists, in its owner or in instances of that."""
        if not hasattr(self.owner, self.attribute):
            is_used = re.search(rf"\bself\.{self.attribute}\b", inspect.getsource(self.owner))
            assert is_used, f"{self.owner} has no {self.attribute}"
        with self._planted():
            pass

    def run(self, seed: int, *, unmutated: bool = False) -> Report:
        """One seed of it; `unmutated`: with the code as it is."""
        mix = Mix(self.kinds, self.every_seconds)
        plan = Plan(
            seed,
            seconds=self.seconds,
            mix=mix,
            clients=self.clients,
            group=self.has_group,
            queue=self.has_queue,
            scenario=self.scenario,
        )
        if unmutated:
            return run(plan)
        with self._planted():
            return run(plan)

    @contextmanager
    def _planted(self) -> Iterator[None]:
        original = self.owner.__dict__.get(self.attribute, self)
        setattr(self.owner, self.attribute, self.replacement)
        try:
            with nullcontext() if self.also is None else patch.object(*self.also):
                yield
        finally:
            if original is self:  # it is an attribute of instances only
                delattr(self.owner, self.attribute)
            else:
                setattr(self.owner, self.attribute, original)


_IGNORES_THE_ELR: Final = (
    isr.CommittedPartitionState,
    "has_elr",
    property(lambda _self: False, lambda *_: None),
)


def _own_end(self: Any) -> int:
    return int(self._ends.own_end)


def _acknowledges_unsynced(self: Any) -> Acknowledgement | None:
    if self.position.log_end <= self._acknowledged:
        return None
    self._acknowledged = self.position.log_end
    return Acknowledgement(self.leader_epoch, self.session, self.position.log_end, self.position.log_end)


def _serves_whatever(self: Any, report: Any, epochs: Any, registered_epoch: int) -> Any:
    answer = _answer(self, report, epochs, registered_epoch)
    if type(answer).__name__ != "Diverging" or report.fetch_offset > self._ends.log_end:
        return answer
    ends = self._ends
    return Serving(
        report.leader_epoch,
        report.session,
        report.fetch_offset,
        ends.high_watermark,
        ends.log_start,
    )


_answer: Final[Callable[..., Any]] = follower_progress.Followers._answer


def _shrinks_at_once(self: Any, joining: Any, leaving: Any, unseated: Any, now_ms: int) -> Any:
    isr_request = _request_change(self, joining, leaving, unseated, now_ms)
    if isr_request is not None:
        self.maximal -= set(leaving)
    return isr_request


_request_change: Final[Callable[..., Any]] = isr.IsrTracker.request_change


def _steps_down_with_thanks(self: Any, error: Any) -> None:
    if self.leader is not None:
        for answer in self.leader.retire():
            answer.settle(None)
    _step_down(self, error)


_step_down: Final[Callable[..., None]] = partition.Partition._step_down


def _reads_everything(self: Any, log: Any, offset: int, bytes_max: int, _below: int) -> Any:
    return _find_latest(self, log, offset, bytes_max, log.log_end)


_find_latest: Final[Callable[..., Any]] = latest_batches.LatestBatches._find


def _reads_the_whole_log(self: Any, offset: int, bytes_max: int, _below: int | None = None) -> Any:
    log, _ = self.leading()
    return log.read(offset, bytes_max, log.log_end)


def _joins_whatever_it_has(self: Any, follower: Any, now_ms: int) -> None:
    _review(self, follower, now_ms)
    in_isr = follower.broker_id in self.isr_tracker.committed.isr
    is_eligible = self.isr_tracker.is_eligible(follower.broker_id, follower.broker_epoch)
    follower.is_joining = follower.has_session and not in_isr and is_eligible


_review: Final[Callable[..., None]] = leader.Leader._review_isr_candidate


def _eligible_for_ever(old: Any, isr: Any, _min_insync: int, unseated: Any = ()) -> Any:
    left = (member for member in old.replicas if member not in isr and member not in unseated)
    return tuple(member for member in left if member in old.isr or member in old.elr)


def _empties_at_once(self: Any) -> Any:
    self.state = follower.FollowerState.TRUNCATING
    return follower.FollowerEffects(empty_at=self.position.log_start)


def _followers_find_damage(simulated: Run) -> None:
    """Random flips seldom strike bytes that a follower reads, so one broker's followers are told of some."""
    world = simulated.world
    simulated.workload.begin()
    world.run(3.0)
    host = world.hosts[1]
    assert host.broker is not None, "nothing has stopped it"
    for each in host.broker._running_replicas():
        if each.following is not None:
            world.loop.call_soon(each.following.log_corrupt, context=host.owner.context)
    world.run(3.0)


async def _recovers_in_silence(self: Any) -> Any:
    return replace(await _recover(self), cuts=())


_recover: Final[Callable[..., Any]] = replica_manager.ReplicaManager.recover


def _writes_without_a_sync(_self: Any, paths: Any, write: Any) -> list[Any]:
    written = []
    for path in paths:
        with suppress(OSError):
            write(path)
            written.append(path)
    return written


def _cuts_to_its_high_watermark(self: Any) -> Any:
    if self.session == 0 and self.state is follower.FollowerState.IDLE:
        self.session = 1
        if self.position.log_end > self.high_watermark:
            self.state = follower.FollowerState.TRUNCATING
            return follower.FollowerEffects(truncate_to=self.high_watermark)
    return _begin(self)


_begin: Final[Callable[..., Any]] = follower.Follower.begin


def _begins_earlier_at_once(self: Any, answer: Any) -> Any:
    if self.position.last_epoch is None and answer.starts_at != self.position.log_end:
        return self._empty_log(answer.starts_at)
    return _out_of_range(self, answer)


_out_of_range: Final[Callable[..., Any]] = follower.Follower._on_out_of_range


def _sends_under_another_sequence(self: Any, batch: Any, **_arrived: Any) -> None:
    batch.state = pending_batch.BatchState.RESEQUENCE
    self._advance()


def _outage_outlasts_the_delivery_timeout(simulated: Run) -> None:
    """A producer is cut off until its oldest batch times out. Random outages seldom end at that moment."""
    world = simulated.world
    assert isinstance(simulated.workload, SdkWorkload), "it is about the SDK's producer"
    simulated.workload.begin()
    producer = simulated.workload._producers[0]
    for _ in range(3):
        world.run(3.0)
        for broker in world.hosts:
            world.network.cut(producer.host_id, broker)
        world.run(producer.delivery_seconds - 0.5)
        for broker in world.hosts:
            world.network.break_between(producer.host_id, broker)
        world.run(0.6)
        world.network.repair_all()


def _seeks_over_what_is_read_ahead(self: Any, key: Any, offset: int, **options: Any) -> None:
    generation = self.cursors[key].generation
    _seek(self, key, offset, **options)
    self.cursors[key].generation = generation


_seek: Final[Callable[..., None]] = fetcher.Fetcher.seek


MUTANTS: Final = (
    Mutant(
        "the leader alone moves the high watermark",
        leader.Leader,
        "_committed_end",
        _own_end,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=0,
    ),
    Mutant(
        "a follower acknowledges what it has not synced",
        follower.Follower,
        "_next_acknowledgement",
        _acknowledges_unsynced,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=0,
    ),
    Mutant(
        "a leader serves followers whose logs diverge",
        follower_progress.Followers,
        "_answer",
        _serves_whatever,
        ("log-matching", "leader-completeness", "exception"),
        found_by=12,
    ),
    Mutant(
        "the high watermark moves below the minimum ISR",
        isr.IsrTracker,
        "has_enough",
        property(lambda _self: True, lambda *_: None),
        ("isr-reaches-hw", "leader-completeness", "maximal-isr"),
        found_by=3,
        also=_IGNORES_THE_ELR,
    ),
    Mutant(
        "who leaves the ISR counts no more before the controller said so",
        isr.IsrTracker,
        "request_change",
        _shrinks_at_once,
        ("maximal-isr", "isr-reaches-hw"),
        found_by=0,
        kinds=("stall", "controller change"),
        every_seconds=3.0,
        seconds=25.0,
    ),
    Mutant(
        "whoever waits is acknowledged as a leadership ends",
        partition.Partition,
        "_step_down",
        _steps_down_with_thanks,
        ("acknowledged",),
        found_by=7,
    ),
    Mutant(
        "retries are not recognised",
        producer_state.Producers,
        "check",
        lambda _self, _header, _first_epoch=None: None,
        ("duplicate",),
        found_by=3,
    ),
    Mutant(
        "readers see beyond the high watermark",
        partition.Partition,
        "read",
        _reads_the_whole_log,
        ("nonmonotonic-hw",),
        found_by=0,
    ),
    Mutant(
        "a lease never ends",
        heartbeats.Lease,
        "holds",
        lambda _self: True,
        ("stale-leader",),
        found_by=14,
        kinds=("pause",),
    ),
    Mutant(
        "a sync is said to be done that was not",
        group_commit,
        "_sync_one",
        lambda _part: None,
        ("isr-reaches-hw", "leader-completeness", "lost-write", "unseen"),
        found_by=10,
    ),
    Mutant(
        "who has not caught up joins the ISR (rule 10)",
        leader.Leader,
        "_review_isr_candidate",
        _joins_whatever_it_has,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=105,
    ),
    Mutant(
        "who left the ISR stays eligible for ever (rule 13)",
        partition_transitions,
        "_next_elr",
        _eligible_for_ever,
        ("isr-reaches-hw", "leader-completeness", "maximal-isr"),
        found_by=3,
        also=_IGNORES_THE_ELR,
    ),
    Mutant(
        "a damaged replica is not repaired, but copies the leader's log (rule 48)",
        segment_repairer.SegmentRepairer,
        "takes",
        lambda *_, can_copy: False,
        ("stuck",),
        found_by=0,
        kinds=(ROT,),
        seconds=4.0,
    ),
    Mutant(
        "nobody reads old segments (rule 48)",
        scrubber.Scrubber,
        "_scrub",
        lambda *_: asyncio.sleep(0),
        ("stuck",),
        found_by=0,
        kinds=(ROT,),
        seconds=4.0,
    ),
    Mutant(
        "a replica without room keeps its place (rule 40)",
        full_disk.FullDisk,
        "suspend_replica",
        lambda *_: None,
        ("held-up",),
        found_by=0,
        kinds=(STAYS_FULL,),
    ),
    Mutant(
        "a damaged replica gives up its bytes before its seat (rule 15)",
        follower.Follower,
        "corrupt",
        _empties_at_once,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=0,
        scenario=_followers_find_damage,
    ),
    Mutant(
        "nobody is told what a start had to cut (rule 15)",
        replica_manager.ReplicaManager,
        "recover",
        _recovers_in_silence,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=13,
        kinds=("truncate", "power"),
        every_seconds=0.4,
    ),
    Mutant(
        "logs that are opened together are not synced (rule 40)",
        shared_sync.SharedSync,
        "run",
        _writes_without_a_sync,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=4_000_001,
        kinds=("kill", "power all"),
        every_seconds=0.4,
    ),
    Mutant(
        "a replica whose new role is postponed keeps the old one (rule 12)",
        replica_manager.ReplicaManager,
        "_postpone_role",
        lambda *_: None,
        ("stuck",),
        found_by=4_000_003,
        kinds=("kill",),
    ),
    Mutant(
        "a log that was removed is taken for a new one (rule 15)",
        missing,
        "_find_missing",
        lambda *_: None,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=19,
        kinds=("remove", "power all"),
        every_seconds=0.4,
    ),
    Mutant(
        "after a power loss, the first eligible replica leads whatever it has (rule 50)",
        planner,
        "longest_log",
        lambda state, reports: next(member for member in state.elr if member in reports),
        ("isr-reaches-hw", "leader-completeness"),
        found_by=1,
        kinds=("forget",),
        every_seconds=2.0,
    ),
    Mutant(
        "a leader that no follower reaches goes on leading (rule 51)",
        planner,
        "_choose_relief",
        lambda *_: None,
        ("unreached",),
        found_by=0,
        kinds=(BLOCKED,),
    ),
    Mutant(
        "a follower cuts to its high watermark (rule 5)",
        follower.Follower,
        "begin",
        _cuts_to_its_high_watermark,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=0,
    ),
    Mutant(
        "a log that was trimmed to its end begins earlier at once (rules 4 and 15)",
        follower.Follower,
        "_on_out_of_range",
        _begins_earlier_at_once,
        ("isr-reaches-hw", "leader-completeness"),
        found_by=15,
        kinds=("stall", "trim", "elect", "reassign", "delay"),
        every_seconds=0.3,
        clients="sdk",
    ),
    Mutant(
        "what may have been written is sent under another sequence (rule 19)",
        partition_queue.PartitionQueue,
        "unanswered",
        _sends_under_another_sequence,
        ("duplicate",),
        found_by=4,
        clients="sdk",
    ),
    Mutant(
        "a gap that the producer's own timeout made is reported as a loss (rule 19)",
        partition_queue.PartitionQueue,
        "_missing_batch",
        lambda _queue, _batch, _error: None,
        ("false-loss",),
        found_by=2,
        clients="sdk",
        scenario=_outage_outlasts_the_delivery_timeout,
    ),
    Mutant(
        "what was read ahead before a seek is handed out after it",
        fetcher.Fetcher,
        "seek",
        _seeks_over_what_is_read_ahead,
        ("poll-skip", "nonmonotonic-poll"),
        found_by=5,
        clients="sdk",
    ),
    Mutant(
        "the journal is dropped without being written back (rule 72)",
        journal,
        "_rewrite",
        lambda _file, _copies: None,
        ("isr-reaches-hw",),
        found_by=1004,
        kinds=("power all",),
        seconds=6.0,
    ),
    Mutant(
        "a round delivers batches that are not committed (rule 75)",
        latest_batches.LatestBatches,
        "_find",
        _reads_everything,
        ("nonmonotonic-hw", "uncommitted-read"),
        found_by=0,
    ),
    Mutant(
        "steps that come too late for a round get no other (rule 75)",
        rounds.Rounds,
        "_close",
        lambda self: setattr(self, "is_open", False),
        ("round-ends",),
        found_by=0,
    ),
    Mutant(
        "a round commits a partition whatever becomes of its ISR (rule 75)",
        leader.Leader,
        "_has_open_decisions",
        property(lambda _self: False, lambda *_: None),
        ("isr-reaches-hw", "leader-completeness", "maximal-isr"),
        found_by=0,
    ),
    Mutant(
        "a round's sync counts for a log that is not in its journal record (rule 75)",
        journal,
        "pack",
        lambda pieces, directory_id: journal_file.pack([*pieces][:1], directory_id),
        ("isr-reaches-hw", "leader-completeness"),
        found_by=LONG_ROUNDS_FROM + 38,
        kinds=("power all",),
        seconds=6.0,
    ),
    Mutant(
        "brokers take clocks that are days apart for equal (rule 45)",
        clocks,
        "SKEW_MS_MAX",
        1 << 60,
        ("log-start",),
        found_by=0,
        kinds=("wrong clock",),
        seconds=6.0,
    ),
)
