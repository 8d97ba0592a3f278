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
from tests.sim.mixed.keepers import Archivist
from tests.sim.mixed.ledger import Auditor
from tests.sim.mixed.run import Plan
from tests.sim.mixed.stage import Phase, Stage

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
"""The habits of programs that do nothing unusual."""

Story = Callable[[int], Plan]
"""Makes the plan of a seed."""


def story(
    *features: str,
    seconds: float = 2.0,
    faults: tuple[str, ...] = (),
    then: Callable[[Stage], None] | None = None,
    **habits: Any,
) -> Story:
    """Programs with these habits, in whose names `_` stands for a space. `then`: see `Plan.story`."""
    return partial(
        Plan,
        seconds=seconds,
        features=features,
        mix=Mix(faults, 0.5),
        habits=PLAIN | {name.replace("_", " "): habit for name, habit in habits.items()},
        story=then,
        patience_seconds=20.0 if faults or then else 5.0,
    )


def coordinators_die_as_they_decide(stage: Stage) -> None:
    """One dies when its log has grown, which is mostly by a decision of which nobody has been told yet."""
    may_die_at = stage.model.now() + DEATH_SECONDS

    def moved(host: BrokerHost, partition: Partition) -> None:
        nonlocal may_die_at
        is_due = stage.phase is Phase.BUSY and stage.model.now() >= may_die_at
        if is_due and partition.topic_id == TRANSACTIONS.topic_id:
            may_die_at = stage.model.now() + DEATH_SECONDS
            stage.world.loop.call_later(stage.random.uniform(0.0, 0.01), host.kill)

    stage.watch.on_internal = moved


def a_week_passes(stage: Stage) -> None:
    """For the brokers, while the programs rest."""

    def jump() -> None:
        for host in stage.world.hosts.values():
            host.clock.skew_ms += WEEK_MS

    def count_as_uptime() -> None:
        for host in stage.world.hosts.values():
            clock = host.broker._clock
            clock.uptime.restore([Span(clock.uptime.spans[0].start_ms, clock.now_ms())])

    stage.world.loop.call_later(1.0, jump)
    stage.world.loop.call_later(2.0, count_as_uptime)  # when the cluster's time has followed


def the_backup_is_slow(stage: Stage) -> None:
    """Its process runs for a moment now and then, so that much happens between two of its requests."""
    (archivist,) = (program for program in stage.programs if isinstance(program, Archivist))

    def stand_still() -> None:
        if stage.phase is Phase.BUSY:
            archivist.pause(0.1)
            stage.world.loop.call_later(0.101, stand_still)

    stage.world.loop.call_later(0.1, stand_still)


def a_disk_is_slow(stage: Stage) -> None:
    """While a topic is being restored."""

    def look() -> None:
        stage.world.hosts[1].speed.stall = 2.0 if stage.restoring and stage.phase is Phase.BUSY else 0.0

    stage.world.on_round.append(look)


def members_come_and_go(stage: Stage) -> None:
    """Every second, so that partitions move."""
    for second, change in enumerate(("join", "leave", "join", "leave"), start=1):
        stage.world.loop.call_later(second, stage.troupes[-1].change, (change,))


def connections_of_programs_break(stage: Stage) -> None:
    """Those to one broker, several times a second, so that requests and answers are lost."""

    def break_some() -> None:
        if stage.phase is Phase.BUSY:
            for program in stage.programs:
                stage.world.network.break_between(
                    program.host_id, stage.random.choice(list(stage.world.hosts))
                )
            stage.world.loop.call_later(0.1, break_some)

    stage.world.loop.call_later(0.1, break_some)


def the_leader_of_the_keys_is_cut_off(stage: Stage) -> None:
    """From the other brokers, but not from the programs. It is fenced while it still has its lease."""
    world = stage.world

    def cut() -> None:
        leader = stage.model.living(stage.compacted[0])[0].image.partitions[0].leader
        for other in world.hosts.keys() - {leader}:
            for pair in (leader, other), (other, leader):
                world.network.break_between(*pair)
            for pair in (leader, other), (other, leader):
                world.network.cut(*pair)
                world.loop.call_later(4.0, world.network.repair, *pair)

    world.loop.call_later(0.4, cut)


def leaders_change_between_clocks(stage: Stage) -> None:
    """The clocks are seconds apart, and one broker after the other is restarted."""
    hosts = list(stage.world.hosts.values())
    for turn, host in enumerate(stage.random.sample(hosts, len(hosts))):
        host.clock.skew_ms = 4000 * host.broker_id
        stage.world.loop.call_later(1.2 * (turn + 1), host.stop)


def all_brokers_die(stage: Stage) -> None:
    """At once, so that every state is read from the logs."""
    for host in stage.world.hosts.values():
        stage.world.loop.call_later(1.5, host.kill)


def the_members_are_replaced(stage: Stage) -> None:
    """Early, so that they give back what they hold for later."""
    troupe = stage.troupes[-1]
    for member in troupe.members:
        stage.world.loop.call_later(0.4, troupe.leave, member)
    stage.world.loop.call_later(0.4, troupe.join)


def auditors_are_far_from_one_broker(stage: Stage) -> None:
    """So whole transactions fit between the answers to one question."""
    for program in stage.programs:
        if isinstance(program, Auditor):
            stage.world.network.link(program.host_id, 1).delay = 0.03
