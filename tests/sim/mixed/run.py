"""One run of the mixed world from one seed: features, faults, and the judgement."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final
from unittest.mock import patch

from millpond._runtime import at_exit
from millpond_broker.core.storage import compaction
from millpond_broker.replication import cleaner, stored_indexes
from millpond_broker.storage import cleaning_planner
from millpond_broker.transactions import coordinator as transactions
from tests.sim.cluster.deferred_messages import watching_deferred_messages
from tests.sim.cluster.group import small_coordinators
from tests.sim.cluster.nemesis import Mix, Nemesis
from tests.sim.cluster.run import ALL_FAULTS, HEAL_SECONDS, MANY_EVERY, START_SECONDS, Report
from tests.sim.cluster.sdk import installed
from tests.sim.cluster.world import Anomaly, World, running
from tests.sim.loop import Failed, Idle, Livelock, SimLoop
from tests.sim.mixed import backlogs, features, judge, ledger, losses, reach
from tests.sim.mixed.admins import TopicCreator
from tests.sim.mixed.context import Phase, RunContext
from tests.sim.mixed.cron import wrong_with_runs
from tests.sim.mixed.giving_up import DiskOperator, stopped_by_rot
from tests.sim.mixed.inspection import Inspector
from tests.sim.mixed.model import Told
from tests.sim.mixed.registers import wrong_with_keys
from tests.support.small_bounds import bulk_traffic, busy_journal, long_rounds, many_partitions, small_bounds

RUN_SECONDS: Final = 8.0
"""Of faults."""
CALM_EVERY: Final = 10
"""In one run of so many, no faults strike brokers."""
CLOCKS_APART_SHARE: Final = 0.4
SKEW_MS: Final = 3000
"""In that share of the other runs, each broker's clock is off by up to this from the start."""
PATIENCE_SECONDS: Final = 45.0
"""For which subscriptions may get nothing done once faults have ended. Clocks may be half a minute apart."""
POLL_SECONDS: Final = 0.25
LINGER_SECONDS: Final = 1.0
"""For what comes twice, or should not come."""


@dataclass(frozen=True)
class Plan:
    """What to run. None: drawn from the seed."""

    seed: int
    seconds: float = RUN_SECONDS
    features: tuple[str, ...] | None = None
    mix: Mix | None = None
    knobs: Mapping[str, Any] = field(default_factory=dict)
    """See `RunContext`."""
    scenario: Callable[[RunContext], None] | None = None
    """Called as the programs begin, to bring about more."""
    patience_seconds: float = PATIENCE_SECONDS
    loss: str | None = None
    """One of `losses.KINDS`. It is drawn only together with the features."""
    source_vanishes: bool = False
    """Whether the first cluster and its programs end as soon as the standby is promoted."""


def plan_with_tasks(seed: int, seconds: float = RUN_SECONDS) -> Plan:
    """Return a run of `orders`, under the faults that the seed draws."""
    return Plan(seed, seconds, features=("tasks",))


def plan_with_order(seed: int, seconds: float = RUN_SECONDS) -> Plan:
    """Return a run of an ordered queue's backlog, under the faults that the seed draws. From seed 1,000 on,
    workers also freeze in a handler.
    """
    kinds = [kind for kind, options in backlogs.KINDS.items() if "order" in options]
    knobs = {"backlog": kinds[seed // 2 % len(kinds)], "freezes": 2 if seed >= 1000 else 0}
    return Plan(seed, seconds, features=("backlogs",), knobs=knobs)


def plan_with_standby(seed: int, seconds: float = RUN_SECONDS) -> Plan:
    """Return a run with a second cluster, under the faults and losses that the seed draws."""
    loss = losses.drawn(seed)
    seconds += 0 if loss is None else losses.EXTRA_SECONDS
    return Plan(seed, seconds, features=features.drawn_with_standby(seed), loss=loss, source_vanishes=True)


@dataclass(frozen=True)
class MixedReport(Report):
    """What came of it."""

    met: Counter[features.Meeting] = field(default_factory=Counter)
    reached: frozenset[str] = frozenset()
    """See `reach`."""


class Run:
    """The world of one plan, and everybody in it."""

    def __init__(self, plan: Plan, world: World) -> None:
        self._plan = plan
        self._world = world
        mix = plan.mix or _mix_of(plan.seed)
        if plan.loss is not None:
            mix = replace(mix, kinds=tuple(it for it in mix.kinds if it not in losses.LEFT_OUT_FAULTS))
        self.context = RunContext(world, _features_of(plan), dict(plan.knobs))
        self.context.source_vanishes = plan.source_vanishes
        self._losses = None if plan.loss is None else losses.Losses(self.context, plan.loss)
        self._nemesis = Nemesis(world, mix)
        self.context.faults = mix.kinds if plan.loss is None else (*mix.kinds, "a loss")
        self._nemesis.on_client_crash = self._crash_one
        world.may_be_logged = self._is_table_of_deleted

    def play(self) -> None:
        """Raises Anomaly."""
        context, world = self.context, self._world
        world.note(f"features {sorted(context.features)}, {self._nemesis.mix}")
        clocks = Random(f"clocks {world.seed}")
        are_apart = (
            self._plan.mix is None and self._nemesis.mix.kinds and clocks.random() < CLOCKS_APART_SHARE
        )
        for host in world.hosts.values():
            if are_apart:
                host.clock.skew_ms = clocks.randint(-SKEW_MS, SKEW_MS)
            host.start()
        self._until(START_SECONDS, world.is_ready, "brokers do not start")
        features.shape(context)
        if self._losses is not None:
            self._losses.shape()
        creator = TopicCreator(context)
        self._until(START_SECONDS, lambda: creator.has_ended, "the topics are not made")
        features.begin(context)
        if self._nemesis.mix.kinds:
            self._nemesis.begin()
        if self._losses is not None:
            self._losses.begin()
        if self._plan.scenario is not None:
            self._plan.scenario(context)
        if self._plan.source_vanishes:
            self._finish_in_standby()
        else:
            world.run(self._plan.seconds)
            self._finish()

    def _finish_in_standby(self) -> None:
        context, world = self.context, self._world
        world.run(self._plan.seconds, lambda: context.is_standby_settled)
        self._nemesis.heal()
        for pool in context.pools:
            pool.stop()
        context.phase = Phase.FINISHING
        self._until(HEAL_SECONDS, lambda: context.is_standby_settled, "the standby is not promoted")
        self._judge()
        for program in context.programs:
            if program.neighbour in (None, world) and not program.owner.is_dead:
                program.crash()
        for host in world.hosts.values():
            host.is_kept_off = True
            host.kill()
        self._wait_while(lambda: [each for awaited in context.awaited_in_standby for each in awaited()])

    def _finish(self) -> None:
        context, world = self.context, self._world
        self._nemesis.heal()
        for pool in context.pools:
            pool.stop()
        self._enter(Phase.FINISHING)
        self._wait_for_the_rest()
        context.model.owed_until = context.model.now()
        world.run(LINGER_SECONDS)
        self._enter(Phase.OVER)
        self._wait_for_the_rest()
        inspector = Inspector(context)
        self._until(HEAL_SECONDS, lambda: inspector.has_ended, "the inspection does not end")
        self._judge()
        for anomaly in () if self._losses is None else self._losses.wrong():
            raise anomaly
        if "backlogs" in context.features and not world.counts.get("messages woken"):
            raise Anomaly("within-bounds", "no message was deferred and woken")

    def _enter(self, phase: Phase) -> None:
        self._world.note(f"phase {phase.name}")
        self.context.phase = phase
        try:
            self._until(HEAL_SECONDS, self._is_well, "it is not well")
        except Anomaly as found:
            if found.name != "stuck" or not stopped_by_rot(self._world):
                raise
            DiskOperator(self.context)
            self._until(HEAL_SECONDS, self._is_well, "it is not well after giving up")

    def _is_well(self) -> bool:
        return not self._lingering() and self._world.is_whole()

    def _lingering(self) -> list[str]:
        context = self.context
        return [
            each.name for each in context.programs if each.last_phase < context.phase and not each.has_ended
        ]

    def _wait_for_the_rest(self) -> None:
        def outstanding() -> list[Anomaly]:
            self._judge()
            context = self.context
            left = [each for awaited in (*context.awaited, *context.awaited_in_standby) for each in awaited()]
            return [*left, *judge.outstanding(context.model)]

        self._wait_while(outstanding)

    def _wait_while(self, outstanding: Callable[[], list[Anomaly]]) -> None:
        """For as long as it gets less."""
        loop, fewest, since = self._world.loop, None, 0.0
        while True:
            left = outstanding()
            if not left:
                return
            if fewest is None or len(left) < fewest:
                fewest, since = len(left), loop.time()
            elif loop.time() - since > self._plan.patience_seconds:
                raise Anomaly(left[0].name, f"{left[0].detail} ({len(left)} in all)")
            self._world.run(POLL_SECONDS + (loop.time() - since) / 4)

    def _judge(self) -> None:
        is_calm = self.context.is_faultless and self._plan.scenario is None
        for anomaly in judge.wrong(self.context.model, is_calm=is_calm):
            raise anomaly
        for anomaly in wrong_with_runs(self.context.model):
            raise anomaly
        for anomaly in wrong_with_keys(self.context.model, is_calm=is_calm):
            raise anomaly

    def _until(self, seconds: float, done: Callable[[], bool], what: str) -> None:
        world = self._world
        until = world.loop.time() + seconds
        while not done():
            if world.loop.time() >= until:
                states = [state for topic in world.image.topics.values() for state in topic.partitions]
                raise Anomaly("stuck", f"{what} in {seconds:.0f} s: waiting {self._lingering()}, {states}")
            world.run(0.05)

    def _crash_one(self) -> None:
        if self.context.pools:
            self.context.random.choice(self.context.pools).change(("die",))

    def _is_table_of_deleted(self, logged: str) -> bool:
        gone = {topic.name for topic in self.context.model.topics.values() if topic.is_deleted}
        reasons = ("UnknownTopic", "InvalidRequest")  # the next one of its name may not be compacted
        return any(
            logged.startswith(f"table {name} is no longer updated: {why}") for name in gone for why in reasons
        )


def _features_of(plan: Plan) -> frozenset[str]:
    chosen = features.drawn(plan.seed) if plan.features is None else features.whole(plan.features)
    return chosen if plan.loss is None else chosen - losses.LEFT_OUT_FEATURES


def _mix_of(seed: int) -> Mix:
    random = Random(f"mix {seed}")
    count = 0 if seed % CALM_EVERY == 0 else random.choice((1, 2, 4, len(ALL_FAULTS)))
    return Mix(tuple(random.sample(ALL_FAULTS, count)), random.choice((0.5, 1.0, 2.0)))


@small_bounds()
def run(plan: Plan) -> MixedReport:
    """Simulate all features under faults from one seed, and judge the outcome."""
    began = time.process_time()
    if plan.features is None and (loss := losses.drawn(plan.seed)):
        plan = replace(plan, loss=loss, seconds=plan.seconds + losses.EXTRA_SECONDS)
    anomaly: Anomaly | None = None

    def make(loop: SimLoop) -> World:
        lag = Random(f"lag {plan.seed}").choice((0.002, 0.05, 0.5)) if plan.mix is None else 0.002
        is_many = plan.seed % MANY_EVERY == MANY_EVERY - 1 and plan.mix is None
        is_many |= "balancing" in _features_of(plan)
        return World(loop, plan.seed, 4 if is_many else 3, lag_seconds=lag, voters=3)

    # What simulated processes leave undelivered as they end is not for this one to report at its exit.
    forgiving = patch.object(at_exit, "lose", lambda _failed: None)
    with (
        forgiving,
        small_coordinators(plan.seed),
        busy_journal(plan.seed),
        long_rounds(plan.seed),
        many_partitions(plan.seed),
        bulk_traffic(plan.seed),
        _small(),
        nullcontext() if plan.loss is None else losses.small_margins(),
        running(make) as world,
        installed(world),
        reach.watching(world) as reached,
    ):
        simulated, started_at = Run(plan, world), world.loop.time()
        model = simulated.context.model
        try:
            with (
                simulated.context.watch.installed(),
                watching_deferred_messages(world),
                simulated.context.patches,
            ):
                simulated.play()
        except Anomaly as found:
            anomaly = found
        except (Failed, Idle, Livelock, AssertionError) as error:
            anomaly = Anomaly("exception", repr(error))
        report = MixedReport(
            seed=plan.seed,
            seconds=world.loop.time() - started_at,
            cpu_seconds=time.process_time() - began,
            anomaly=None if anomaly is None else anomaly.name,
            detail="" if anomaly is None else anomaly.detail,
            acknowledged=sum(write.act.told is Told.DONE for write in model.writes.values()),
            fingerprint=world.fingerprint,
            counts=dict(world.counts),
            trace=world.told() if anomaly else [],
            met=features.meetings(model),
            reached=reached(),
        )
    for program in simulated.context.programs if anomaly is None and not plan.source_vanishes else ():
        if isinstance(program, ledger.BankBackupTaker) and program.complete:
            report = replace(report, counts={**report.counts, "restores to a new cluster": 1})
            try:
                ledger.judge_restore(program)
            except Anomaly as found:
                report = replace(report, anomaly=found.name, detail=found.detail)
    return replace(report, cpu_seconds=time.process_time() - began)


@contextmanager
def _small() -> Iterator[None]:
    """While it lasts, brokers clean small logs, store their key indexes, and look often for what is due."""
    constants = (
        (cleaner, "POLL_SECONDS", 1.0),
        (compaction, "DIRTY_BYTES_MIN", 2048),
        (cleaning_planner, "DIRTY_BYTES_MIN", 2048),
        (stored_indexes, "POLL_SECONDS", 0.5),
        (stored_indexes, "LOG_BYTES_MIN", 1),
        (stored_indexes, "TAIL_OFFSETS_MIN", 4),
        (transactions, "FORGET_SECONDS", 2.0),
    )
    with ExitStack() as stack:
        for module, name, value in constants:
            stack.enter_context(patch.object(module, name, value))
        yield
