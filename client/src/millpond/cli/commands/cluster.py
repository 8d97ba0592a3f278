"""`millpond cluster`: the state of the brokers, and who leads what."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli import readers
from millpond.cli.app import CommandGroup
from millpond.cli.cluster_clients import clients
from millpond.cli.cluster_events import events
from millpond.cli.health import (
    Problem,
    age_of,
    failing_as_dict,
    failing_in_words,
    min_insync_of,
    problems_of,
    refusals_of,
    seen_of,
)
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table, say
from millpond.cli.progress import MoveBar
from millpond.cli.session import TIMEOUT_SECONDS, CommonOptions, common, common_with, with_client
from millpond.cli.standby_text import status_lines
from millpond.cli.tolerance import tolerance_as_json, tolerance_text, warn_of_fewer_replicas, warn_of_restart
from millpond.cli.values import Mebibytes, Seconds, seconds_of
from millpond.wire.errors import BrokerNotReady, ClusterUnavailable, MillpondError, OperationTimeout

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from millpond._core.admin.rebalance import Move
    from millpond.admin import BrokerDescription, ClusterStatus, TopicDescription
    from millpond.admin.activity import FailingTask, Figures
    from millpond.admin.load import BrokerLoad
    from millpond.admin.rebalance import Balancing
    from millpond.client import Client
    from millpond.mirror import MirrorStatus
    from millpond.wire.records.record import TopicPartition

MEASURE_SECONDS: Final = 2.0
"""How long `status` waits to learn the cluster's role, and its figures: no longer than it
waits for their state.
"""
WAIT_PAUSE_SECONDS: Final = 0.5
"""The time between two polls of `wait`."""
POLL_TIMEOUT_SECONDS_MIN: Final = 1.0
"""The least timeout of one poll of `wait`, even if less time is left, so that the poll can get an answer."""


@click.group("cluster", cls=CommandGroup)
def command() -> None:
    """Show cluster status, and manage leaders and voters.

    Examples:
      millpond cluster status
      millpond cluster brokers -o json
    """


command.add_command(clients)
command.add_command(events)


@command.command("brokers")
@common
def brokers(common: CommonOptions) -> None:
    """List the brokers with their addresses, states and load.

    CPU is the share of one core, and LAG is the delay of the event loop, both over the last five seconds.
    They are empty for a broker that does not respond within two seconds, or --timeout if it is given. A
    badly overloaded broker can need ten.

    Examples:
      millpond cluster brokers
      millpond cluster brokers -o json | jq -r .address
    """
    loads: dict[int, BrokerLoad] = {}

    async def work(client: Client) -> ClusterStatus:
        load = await client.admin.load(timeout=common.timeout or MEASURE_SECONDS)
        loads.update((each.id, each) for each in load.brokers)
        return await client.admin.status(brief=True)

    found = with_client(common, work)
    if not found.current:
        say(here(f"millpond: {_stale_status_text(found)}; see: millpond cluster status{{b}}"))
    if common.as_objects:
        for broker in found.brokers:
            its = loads.get(broker.id)
            fields = {name: its and getattr(its, name) for name in ("cpu", "loop_lag_seconds", "overloaded")}
            common.print_object(broker.as_dict() | fields)
        return
    columns = "ID ADDRESS RACK STATE CONTROLLER EPOCH VERSION CPU LAG".split()
    rows = [it.as_dict() | {"state": _state_of(it)} | _load_cells(loads.get(it.id)) for it in found.brokers]
    print_table(columns, [[row[column.lower()] for column in columns] for row in rows])


def _load_cells(load: BrokerLoad | None) -> dict[str, str | None]:
    if load is None:
        return {"cpu": None, "lag": None}
    note = " (overloaded)" if load.overloaded else ""
    return {"cpu": f"{load.cpu:.0%}", "lag": f"{1000 * load.loop_lag_seconds:.0f}ms{note}"}


def _state_of(broker: BrokerDescription) -> str:
    return f"{broker.state},leaving" if broker.leaving else broker.state


def _feature_level_text(status: ClusterStatus) -> str:
    holders = status.feature_level_held_by
    if not holders:
        return str(status.feature_level)
    brokers = "broker" if len(holders) == 1 else "brokers"
    return f"{status.feature_level}, held by {brokers} {', '.join(map(str, holders))}"


def _stale_status_text(status: ClusterStatus) -> str:
    return f"{age_of(status)}; this is the last known state"


@command.command("status")
@common
def status(common: CommonOptions) -> None:
    """Show cluster health and how to fix any problems.

    A partition is under-replicated when some replicas are out of sync, and under min-insync when too few are
    in sync to accept writes with acks=all. Each broker is queried directly, with a two-second timeout.
    Without a reachable quorum of voters, the last known state is shown. The exit status is 0 even if the
    cluster is unhealthy, and 1 if no broker responds. The output also lists full queues, topics that rejected
    writes in the last minute, tasks and queues that keep failing, lagging groups and queues, overloaded
    brokers, and any cluster role, such as standby. None of these makes the cluster unhealthy.

    `can fail` is how many more brokers can fail without stopping writes, and without losing records. It
    follows from the running voters and the in-sync replicas. Settings that weaken it are listed with the
    commands that change them. A cluster can be healthy and still survive no failure.

    Examples:
      millpond cluster status
      test "$(millpond cluster status -o json | jq .healthy)" = true
      millpond cluster status -o json | jq .failing_tasks
      millpond cluster status -o json | jq .tolerance.writes
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it

    refusals: list[Problem] = []
    failing: list[FailingTask] = []
    role: MirrorStatus | None = None
    figures: Figures | None = None

    async def note_role(client: Client) -> None:
        nonlocal role
        with suppress(MillpondError, TimeoutError):  # the status says what is wrong with the brokers
            async with asyncio.timeout(MEASURE_SECONDS):
                role = await mirror.status(client)

    async def note_figures(client: Client) -> None:
        nonlocal figures
        with suppress(MillpondError):  # the status says what is wrong with the brokers
            figures = await client.admin.measure(timeout=MEASURE_SECONDS)
            refusals.extend(refusals_of(figures))
            failing.extend(figures.failing)

    async def work(client: Client) -> ClusterStatus:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(note_figures(client))
            tasks.create_task(note_role(client))
            return await client.admin.status()

    found = with_client(common, work)
    topics = seen_of(found)
    facts = status_of(found.brokers, topics)
    problems = problems_of(found)
    healthy = not any(problem.harmful for problem in problems)
    if common.as_objects:
        age = {"told_by": found.told_by, "unheard_seconds": round(found.unheard_seconds, 3)}
        told = [{**problem.as_dict(), "do": here(problem.do)} for problem in problems]
        lists = {"problems": told, "refusals": [{**it.as_dict(), "do": here(it.do)} for it in refusals]}
        state = {"healthy": healthy, "current": found.current, "role": None if role is None else role.role}
        warning = {"warning": role.warning} if role is not None and role.warning else {}
        common.print_object(
            {
                **state,
                **warning,
                **age,
                **facts,
                "feature_level": found.feature_level,
                "feature_level_held_by": list(found.feature_level_held_by),
                "tolerance": tolerance_as_json(found.tolerance),
                **lists,
                "failing_tasks": list(map(failing_as_dict, failing)),
                **readers.as_json(figures),
            }
        )
        return
    for name, value in {"healthy": "yes" if healthy else "no", **facts}.items():
        print(f"{name.replace('_', ' ') + ':':<20}{'-' if value is None else value}")
    print(f"{'feature level:':<20}{_feature_level_text(found)}")
    print(f"{'can fail:':<20}{tolerance_text(found.tolerance)}")
    if failing:
        print(f"{'failing tasks:':<20}{len(failing)}")
    if role is not None and role.role != "primary":
        print("", *status_lines("this cluster", role), sep="\n")
    if not found.current:
        print(f"\n{_stale_status_text(found)}, except for ANSWERS")
    print()
    print_table("ID ADDRESS STATE ANSWERS CONTROLLER LEADS REPLICAS".split(), _broker_rows(found, topics))
    for problem in (*problems, *refusals):
        print(f"\n{problem.line}\n    {here(problem.do)}")
    for weakness in found.tolerance.weaknesses if found.tolerance else ():
        print(f"\n{weakness.message}\n    {here(weakness.advice)}")
    for task in failing:
        says, do = failing_in_words(task)
        print(f"\n{says}\n    {here(do)}")
    if figures is not None:
        readers.print_failing(figures.queues)
        readers.print_behind(figures)


@command.command("wait")
@click.option(
    "--brokers",
    "brokers_min",
    metavar="N",
    type=click.IntRange(min=1),
    default=1,
    help="Also wait until N brokers are running. Useful when new brokers have not joined yet.",
)
@click.option("--racks", is_flag=True, help="Also wait until every broker has a rack.")
@click.option(
    "--up-to",
    "seconds_max",
    metavar="SECONDS",
    type=Seconds(min=0),
    default=600,
    show_default=True,
    help="How long to wait.",
)
@common_with(f"How many seconds each check may take; see --up-to.  [default: {TIMEOUT_SECONDS:g}]")
def wait(common: CommonOptions, brokers_min: int, seconds_max: float, *, racks: bool) -> None:
    """Wait until the cluster is healthy, for example before restarting the next broker.

    As in `cluster status`, healthy means that the brokers are running and all replicas are in sync. The
    command keeps waiting if no broker responds, and reports what it is waiting for on standard error. The
    exit status is 1 on timeout. If a restart would make topics reject writes, the command names them on
    standard error, and still exits with status 0.

    Examples:
      millpond cluster wait
      millpond cluster wait --brokers 4 --up-to 2m
    """
    deadline = time.monotonic() + seconds_max
    last_reason = None
    while True:
        reason = _why_wait(common, deadline, brokers_min, racks=racks)
        if reason is None:
            return
        if time.monotonic() >= deadline:
            raise click.ClickException(f"the cluster is not healthy after {seconds_max:g} s: {reason}")
        if reason != last_reason:
            say(f"waiting: {reason}")
            last_reason = reason
        time.sleep(WAIT_PAUSE_SECONDS)


def _why_wait(common: CommonOptions, deadline: float, brokers_min: int, *, racks: bool) -> str | None:
    """Return the cluster's worst problem, or None if it is healthy and has all that was asked for. In that
    case, it also warns of the topics that a restart would stop.
    """

    def timeout() -> float:
        seconds_left = max(deadline - time.monotonic(), POLL_TIMEOUT_SECONDS_MIN)
        return min(seconds_left, common.timeout or TIMEOUT_SECONDS)

    async def work(client: Client) -> ClusterStatus:
        return await client.admin.status(timeout=timeout())

    try:
        found = with_client(replace(common, timeout=timeout()), work)
    except (BrokerNotReady, ClusterUnavailable, OperationTimeout) as error:
        return str(error)
    for problem in problems_of(found):
        if problem.harmful:
            return problem.line
    running = sum(broker.state == "running" for broker in found.brokers)
    if running < brokers_min:
        return f"{running} of {brokers_min} brokers run"
    without_rack = [broker.id for broker in found.brokers if not broker.rack]
    if racks and without_rack:
        return f"broker {without_rack[0]} has no rack"
    warn_of_restart(found.tolerance)
    return None


def _broker_rows(status: ClusterStatus, topics: Sequence[TopicDescription]) -> list[tuple[object, ...]]:
    """Return a row for each broker: its state, whether it answers, and the partitions it leads and has."""
    partitions = [partition for topic in topics for partition in topic.partitions]
    leads = Counter(partition.leader for partition in partitions)
    replicas = Counter(replica for partition in partitions for replica in partition.replicas)
    return [
        (
            *(each.id, each.address, _state_of(each), _reachability_cell(each.id, status), each.controller),
            *(leads[each.id], replicas[each.id]),
        )
        for each in status.brokers
    ]


def _reachability_cell(broker: int, status: ClusterStatus) -> bool | str:
    return "not ready" if broker in status.not_ready else broker not in status.silent


def status_of(brokers: Sequence[BrokerDescription], topics: Sequence[TopicDescription]) -> dict[str, Any]:
    """Return the controller's id and counts of brokers, topics and partitions, including internal topics."""
    partitions = [(topic, partition) for topic in topics for partition in topic.partitions]
    return {
        "controller": next((broker.id for broker in brokers if broker.controller), None),
        "brokers": len(brokers),
        "brokers_running": sum(broker.state == "running" for broker in brokers),
        "voters": sum(broker.voter for broker in brokers),
        "voters_running": sum(broker.voter and broker.state == "running" for broker in brokers),
        "topics": len(topics),
        "partitions": len(partitions),
        "without_leader": sum(partition.leader is None for _, partition in partitions),
        "under_replicated": sum(len(partition.isr) < len(partition.replicas) for _, partition in partitions),
        "under_min_insync": sum(
            len(partition.isr) < min_insync_of(topic, partition) for topic, partition in partitions
        ),
        "not_preferred": sum(
            partition.leader not in (None, partition.replicas[0]) for _, partition in partitions
        ),
    }


@command.command("elect-leaders")
@click.option("--topic", metavar="NAME", help="Only partitions of this topic.  [default: all topics]")
@click.option(
    "--partition", type=click.IntRange(min=0), multiple=True, help="Only this partition. Can be repeated."
)
@click.option(
    "--unclean",
    is_flag=True,
    help="Elect any running replica for leaderless partitions. Records missing from that replica are lost.",
)
@common
def elect_leaders(
    common: CommonOptions, topic: str | None, partition: tuple[int, ...], *, unclean: bool
) -> None:
    """Elect preferred replicas as partition leaders.

    Prints the partitions whose leader changed. The cluster runs this election automatically a few seconds
    after a broker rejoins. Use --unclean only for partitions whose in-sync replicas are permanently lost: it
    elects any running replica, so acknowledged records missing from that replica are lost.

    Examples:
      millpond cluster elect-leaders
      millpond cluster elect-leaders --topic orders --partition 3
      millpond cluster elect-leaders --topic orders --partition 3 --unclean
    """
    if topic is None and (partition or unclean):
        raise click.UsageError("--partition and --unclean need --topic")
    if unclean:
        say(
            "warning: if the new leader lacks records, their offsets and table versions will be reused for"
            " other records. Do not rely on offsets or versions that were stored outside the cluster."
        )

    async def work(client: Client) -> dict[TopicPartition, int]:
        return await client.admin.elect_leaders(topic, partitions=partition or None, unclean=unclean)

    _print_new_leaders(common, with_client(common, work))


def _print_new_leaders(common: CommonOptions, led: Mapping[TopicPartition, int]) -> None:
    rows = [(key.topic, key.partition, leader) for key, leader in sorted(led.items())]
    if not common.as_objects:
        if rows:
            print_table(("TOPIC", "PARTITION", "LEADER"), rows)
        else:
            say("no leader changed")
        return
    for topic, number, leader in rows:
        common.print_object({"topic": topic, "partition": number, "leader": leader})


@command.command("drain")
@click.argument("broker", type=click.IntRange(min=1))
@common
def drain(common: CommonOptions, broker: int) -> None:
    """Move partition leadership off BROKER before maintenance.

    Prints the new leaders. The broker stays a follower and is no longer the preferred leader for its
    partitions. The exit status is 1 if it still leads a partition because no other replica is in sync.

    Examples:
      millpond cluster drain 2
    """

    async def work(client: Client) -> tuple[dict[TopicPartition, int], dict[TopicPartition, int]]:
        return await client.admin.drain(broker)

    moved, remaining = with_client(common, work)
    _print_new_leaders(common, moved)
    if remaining:
        first = min(remaining)
        raise click.ClickException(
            f"broker {broker} still leads {counted(len(remaining), 'partition')} without another replica in"
            f" sync, such as {first.topic}-{first.partition}; see: millpond topic describe {first.topic}"
        )


@command.command("balance")
@click.argument("switch", type=click.Choice(("on", "off")), required=False)
@click.option(
    "--replace-after",
    metavar="TIME",
    help="How long a broker must be down before its replicas are rebuilt elsewhere.  [initially: 30m]",
)
@click.option(
    "--throttle",
    type=Mebibytes(0, 1e6, min_open=True),
    metavar="MIB",
    help="Copy rate for all moves, in MiB per second, on top of new writes.  [initially: 20]",
)
@common
def balance(
    common: CommonOptions, switch: str | None, replace_after: str | None, throttle: float | None
) -> None:
    """Turn automatic replica balancing on or off, or show its status.

    When balancing is on, new brokers receive their share of replicas, and replicas on a broker that stays
    down are rebuilt elsewhere. `off` pauses balancing: moves in progress continue, but no new ones start.

    Examples:
      millpond cluster balance on
      millpond cluster balance on --replace-after 10m --throttle 50
      millpond cluster balance
    """
    seconds = None if replace_after is None else seconds_of(replace_after, "time")
    rate = None if throttle is None else round(throttle * (1 << 20))

    async def work(client: Client) -> Balancing:
        on = None if switch is None else switch == "on"
        return await client.admin.balance(on, replace_after=seconds, throttle=rate)

    found = with_client(common, work)
    if common.as_objects:
        common.print_object(found.as_dict())
        return
    print(f"status:         {found.status}")
    print(f"moving:         {counted(found.moving, 'partition')}")
    print(f"replace after:  {found.replace_after:,.0f} s")
    print(f"throttle:       {found.throttle / (1 << 20):g} MiB a second")


@command.command("rebalance")
@click.option(
    "--without",
    type=click.IntRange(min=1),
    multiple=True,
    help="Move all replicas off this broker. Can be repeated.",
)
@click.option("--replicas", type=click.IntRange(min=1), help="Replicas per partition.  [default: unchanged]")
@click.option(
    "--throttle",
    type=Mebibytes(0, min_open=True),
    metavar="MIB",
    help="Copy rate for all moves, in MiB per second, on top of new writes.",
)
@click.option(
    "--at-once",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Number of partitions to move concurrently.",
)
@click.option("--dry-run", is_flag=True, help="Only print the moves.")
@click.option("--cancel", is_flag=True, help="Roll back moves in progress.")
@common
def rebalance(
    common: CommonOptions,
    *,
    without: tuple[int, ...],
    replicas: int | None,
    throttle: float | None,
    at_once: int,
    dry_run: bool,
    cancel: bool,
) -> None:
    """Spread each topic's replicas and leaders evenly across the running brokers.

    Run this after adding brokers, or with --without before decommissioning one. Prints the moves. Producers
    and consumers keep running. If the command is interrupted, moves in progress continue; rerun it to finish
    the rest. Before removing replicas, it names the topics that will then reject writes if a broker fails.

    Examples:
      millpond cluster rebalance --dry-run
      millpond cluster rebalance --replicas 3
      millpond cluster rebalance --without 2 --throttle 20
      millpond cluster rebalance --cancel
    """
    if cancel:
        _cancel_moves(common)
        return
    rate = None if throttle is None else round(throttle * (1 << 20))

    async def work(client: Client) -> list[Move]:
        run = partial(
            client.admin.rebalance, without=without, replicas=replicas, throttle=rate, at_once=at_once
        )
        if without or replicas:
            warn_of_fewer_replicas(await run(dry_run=True), client.connection.view.topics, replicas)
        with MoveBar() as bar:
            return await run(dry_run=dry_run, on_progress=bar.show)

    moves = with_client(common, work)
    if common.as_objects:
        for move in moves:
            common.print_object(move._asdict())
    else:
        print_table(("TOPIC", "PARTITION", "BEFORE", "AFTER"), moves)
        say(f"{counted(len(moves), 'partition')} {'would be' if dry_run else 'were'} moved")
    fewer = [len(move.before) for move in moves if len(move.after) < len(move.before)]
    if fewer and replicas is None:
        say(
            f"too few brokers are left: fewer replicas than before for {counted(len(fewer), 'partition')}."
            f" Add a broker, and bring them back with: millpond cluster rebalance --replicas {max(fewer)}"
        )


def _cancel_moves(common: CommonOptions) -> None:
    async def work(client: Client) -> list[TopicPartition]:
        return await client.admin.cancel_moves()

    cancelled = with_client(common, work)
    if not common.as_objects:
        print_table(("TOPIC", "PARTITION"), cancelled)
        return
    for topic, partition in cancelled:
        common.print_object({"topic": topic, "partition": partition, "cancelled": True})


@command.command("add-voter")
@click.argument("broker", type=click.IntRange(min=1))
@common
def add_voter(common: CommonOptions, broker: int) -> None:
    """Add BROKER as a voter in the metadata quorum.

    Prints the voters. The broker must be running and able to reach the others. Add one voter at a time; three
    voters tolerate the loss of one, five the loss of two.

    Examples:
      millpond cluster add-voter 4
    """

    async def work(client: Client) -> tuple[int, ...]:
        return await client.admin.add_voter(broker)

    _print_voters(common, with_client(common, work))


@command.command("remove-voter")
@click.argument("broker", type=click.IntRange(min=1))
@common
def remove_voter(common: CommonOptions, broker: int) -> None:
    """Remove a running or stopped BROKER from the metadata quorum.

    Prints the remaining voters. The broker can continue to store partitions, but can never vote again with
    the same data directory. To replace a lost voter, remove it and add another broker.

    Examples:
      millpond cluster remove-voter 2
    """

    async def work(client: Client) -> tuple[int, ...]:
        return await client.admin.remove_voter(broker)

    _print_voters(common, with_client(common, work))


@command.command("forget")
@click.argument("broker", type=click.IntRange(min=1))
@click.option("--lose-records", is_flag=True, help="Accept losing records stored only on this broker.")
@common
def forget(common: CommonOptions, broker: int, *, lose_records: bool) -> None:
    """Remove a permanently stopped BROKER from the cluster.

    First move its replicas elsewhere (rebalance --without) and remove it as a voter. With --lose-records, a
    broker that still has replicas remains a member and can rejoin with an empty data directory. Records
    stored only in the old directory are lost, and that directory is permanently rejected.

    Examples:
      millpond cluster forget 2
      millpond cluster forget 2 --lose-records
    """

    async def work(client: Client) -> None:
        await client.admin.forget_broker(broker, lose_records=lose_records)

    with_client(common, work)
    if common.as_objects:
        common.print_object({"broker": broker, "forgotten": True})
    else:
        say(f"the data directory of broker {broker} is forgotten")


def _print_voters(common: CommonOptions, voters: Sequence[int]) -> None:
    if common.as_objects:
        common.print_object({"voters": list(voters)})
    else:
        print_table(("VOTER",), [(voter,) for voter in voters])
