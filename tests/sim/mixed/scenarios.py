"""Short runs with few features, in which one kind of mistake is likely to show."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from millpond.wire.uptime import Span
from millpond_broker.core.cluster.internal_topics import TRANSACTIONS
from millpond_broker.replication.partition import Partition
from tests.sim.cluster.nemesis import Mix
from tests.sim.cluster.process import BrokerHost
from tests.sim.mixed.admins import BackupTaker
from tests.sim.mixed.context import Phase, RunContext
from tests.sim.mixed.ledger import Auditor
from tests.sim.mixed.run import Plan

WEEK_MS: Final = 8 * 86_400_000
"""And a day."""
DEATH_SECONDS: Final = 1.5
"""From one death of a coordinator to the next, at least."""
PLAIN: Final = {
    "changes": (),
    "reporters": 0,
    "alone too": False,
    "apart": False,
    "partitions": 2,
    "offsets": "bound",
    "placing": None,
    "stumbles": 0,
    "style": "loop",
    "transactors": 1,
    "compacted at once": True,
    "erases within": -1,
    "starts at the end": False,
    "hears of gaps": False,
    "commits each": False,
    **dict.fromkeys(
        ("takes an id", "closes", "has company", "lingers", "aborts", "alters", "reads as a group"), 0
    ),
}
"""The knobs of programs that do nothing unusual."""

Scenario = Callable[[int], Plan]
"""Makes the plan of a seed."""


def scenario(
    *features: str,
    seconds: float = 2.0,
    faults: tuple[str, ...] = (),
    then: Callable[[RunContext], None] | None = None,
    **knobs: Any,
) -> Scenario:
    """Programs with these knobs, in whose names `_` stands for a space. `then`: see `Plan.scenario`."""
    return partial(
        Plan,
        seconds=seconds,
        features=features,
        mix=Mix(faults, 0.5),
        knobs=PLAIN | {name.replace("_", " "): knob for name, knob in knobs.items()},
        scenario=then,
        patience_seconds=20.0 if faults or then else 5.0,
    )


def coordinators_die_as_they_decide(context: RunContext) -> None:
    """One dies when its log has grown, which is mostly by a decision of which nobody has been told yet."""
    may_die_at = context.model.now() + DEATH_SECONDS

    def moved(host: BrokerHost, partition: Partition) -> None:
        nonlocal may_die_at
        is_due = context.phase is Phase.BUSY and context.model.now() >= may_die_at
        if is_due and partition.topic_id == TRANSACTIONS.topic_id:
            may_die_at = context.model.now() + DEATH_SECONDS
            context.world.loop.call_later(context.random.uniform(0.0, 0.01), host.kill)

    context.watch.on_internal = moved


def a_week_passes(context: RunContext) -> None:
    """For the brokers, while the programs rest."""

    def jump() -> None:
        for host in context.world.hosts.values():
            host.clock.skew_ms += WEEK_MS

    def count_as_uptime() -> None:
        for host in context.world.hosts.values():
            clock = host.broker._clock
            clock.uptime.restore([Span(clock.uptime.spans[0].start_ms, clock.now_ms())])

    context.world.loop.call_later(1.0, jump)
    context.world.loop.call_later(2.0, count_as_uptime)  # when the cluster's time has followed


def the_backup_is_slow(context: RunContext) -> None:
    """Its process runs for a moment now and then, so that much happens between two of its requests."""
    (backup_taker,) = (program for program in context.programs if isinstance(program, BackupTaker))

    def stand_still() -> None:
        if context.phase is Phase.BUSY:
            backup_taker.pause(0.1)
            context.world.loop.call_later(0.101, stand_still)

    context.world.loop.call_later(0.1, stand_still)


def a_disk_is_slow(context: RunContext) -> None:
    """While a topic is being restored."""

    def look() -> None:
        context.world.hosts[1].speed.stall = 2.0 if context.restoring and context.phase is Phase.BUSY else 0.0

    context.world.on_round.append(look)


def members_come_and_go(context: RunContext) -> None:
    """Every second, so that partitions move."""
    for second, change in enumerate(("join", "leave", "join", "leave"), start=1):
        context.world.loop.call_later(second, context.pools[-1].change, (change,))


def connections_of_programs_break(context: RunContext) -> None:
    """Those to one broker, several times a second, so that requests and answers are lost."""

    def break_some() -> None:
        if context.phase is Phase.BUSY:
            for program in context.programs:
                context.world.network.break_between(
                    program.host_id, context.random.choice(list(context.world.hosts))
                )
            context.world.loop.call_later(0.1, break_some)

    context.world.loop.call_later(0.1, break_some)


def the_leader_of_the_keys_is_cut_off(context: RunContext) -> None:
    """From the other brokers, but not from the programs. It is fenced while it still has its lease."""
    world = context.world

    def cut() -> None:
        leader = context.model.living(context.compacted[0])[0].image.partitions[0].leader
        for other in world.hosts.keys() - {leader}:
            for pair in (leader, other), (other, leader):
                world.network.break_between(*pair)
            for pair in (leader, other), (other, leader):
                world.network.cut(*pair)
                world.loop.call_later(4.0, world.network.repair, *pair)

    world.loop.call_later(0.4, cut)


def leaders_change_between_clocks(context: RunContext) -> None:
    """The clocks are seconds apart, and one broker after the other is restarted."""
    hosts = list(context.world.hosts.values())
    for turn, host in enumerate(context.random.sample(hosts, len(hosts))):
        host.clock.skew_ms = 4000 * host.broker_id
        context.world.loop.call_later(1.2 * (turn + 1), host.stop)


def all_brokers_die(context: RunContext) -> None:
    """At once, so that every state is read from the logs."""
    for host in context.world.hosts.values():
        context.world.loop.call_later(1.5, host.kill)


def the_members_are_replaced(context: RunContext) -> None:
    """Early, so that they give back what they hold for later."""
    pool = context.pools[-1]
    for member in pool.members:
        context.world.loop.call_later(0.4, pool.leave, member)
    context.world.loop.call_later(0.4, pool.join)


def auditors_are_far_from_one_broker(context: RunContext) -> None:
    """So whole transactions fit between the answers to one question."""
    for program in context.programs:
        if isinstance(program, Auditor):
            context.world.network.link(program.host_id, 1).delay = 0.03
