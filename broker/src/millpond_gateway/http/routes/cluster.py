"""Routes that the console polls every second: the state of brokers and partitions, events and load."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import chain
from typing import Annotated, Final

import msgspec

from millpond import TopicPartition
from millpond.admin.load import ClusterLoad
from millpond.gateways import (
    ClusterView,
    FaultTolerance,
    OffsetAnswer,
    PartitionView,
    Question,
    ask_offsets,
    fault_tolerance,
    is_reserved_name,
    latest_view,
)
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, TopicName, to_milliseconds
from millpond_gateway.http.pages import Listing, Next, Rows, Total, listing_of

BROKER_SECONDS: Final = 0.5
"""How long a broker may take before its part of a response is left out."""
LOAD_SECONDS: Final = 2.0
"""Longer, because an overloaded broker responds late. The console polls the load separately."""
TOPICS_MAX: Final = 10
"""How many degraded topics are named."""

Current = Annotated[
    bool, msgspec.Meta(description="False if no broker responds, or none is in contact with a controller.")
]


class BrokerState(msgspec.Struct, kw_only=True):
    """A broker, and how many of the caller's partitions it leads, holds, and holds in sync."""

    id: int
    state: str
    leaders: int
    replicas: int
    in_sync: int


class ClusterState(msgspec.Struct, kw_only=True):
    """The brokers and the health of partitions. An offline partition is not also `under_replicated`."""

    current: Current
    controller: int | None
    brokers: list[BrokerState]
    partitions: int
    under_replicated: int
    offline: int
    degraded_topics: Annotated[list[str], msgspec.Meta(description="Up to ten, with offline ones first.")]
    degraded_topic_count: int
    tolerance: Annotated[
        FaultTolerance | None,
        msgspec.Meta(description="Null unless `current`. Its lists name up to ten topics."),
    ]


class PartitionListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which partitions. `search` is a part of the number, and `degraded` leaves out the healthy ones."""

    degraded: bool = False


class Replica(msgspec.Struct, kw_only=True):
    """A replica. `lag` is how many offsets it is behind the leader's log end, or null if that is unknown."""

    broker: int
    in_sync: bool
    eligible: Annotated[bool, msgspec.Meta(description="Out of sync, but it has all committed records.")]
    lag: int | None


class PartitionState(msgspec.Struct, kw_only=True):
    """A partition. The high watermark is null if there is no leader, or the leader does not respond."""

    partition: int
    leader: int | None
    high_watermark: int | None
    replicas: list[Replica]


class PartitionStates(msgspec.Struct, kw_only=True):
    """Partitions by number, and the state of each broker by ID."""

    current: Current
    brokers: dict[int, str]
    partitions: list[PartitionState]
    total: Total
    next: Next = None


class EventListing(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How many events. `topic` leaves out the partitions of other topics."""

    topic: TopicName | None = None
    limit: Rows = 100


class Event(msgspec.Struct, kw_only=True):
    """A cluster event. `time` is in milliseconds since 1970, and null for the kind `gap`."""

    index: int
    time: int | None
    kind: str
    reason: str
    broker: int | None
    partition_count: int
    message: str


class Events(msgspec.Struct, kw_only=True):
    """Cluster events, newest first."""

    events: list[Event]


class LoadOf(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How many clients to list for each broker, the busiest first."""

    clients: Rows = 100


def _is_degraded(partition: PartitionView) -> bool:
    """Whether it is offline or under-replicated. A replica that a move adds is not expected to be in sync."""
    return partition.leader is None or len(partition.isr) < len(partition.replicas) - len(partition.adding)


async def describe_state(gateway: Gateway, _call: HttpCall) -> ClusterState:
    """Return the brokers' states, the controller, and the numbers of under-replicated and offline partitions.

    `tolerance` says how many more brokers can fail. All numbers count the topics that the caller may see,
    including internal ones.
    """
    view, is_current = await latest_view(await gateway.cluster.client(), BROKER_SECONDS)
    partitions = [each for topic in view.topics.values() for each in topic.partitions]
    leaders = Counter(each.leader for each in partitions)
    replicas = Counter(chain.from_iterable(each.replicas for each in partitions))
    in_sync = Counter(chain.from_iterable(each.isr for each in partitions if each.leader is not None))
    degraded = sorted(
        (each.leader is not None, is_reserved_name(topic.name), topic.name)
        for topic in view.topics.values()
        for each in filter(_is_degraded, topic.partitions)
    )
    return ClusterState(
        current=is_current,
        controller=view.controller_id if is_current else None,
        brokers=[
            BrokerState(
                id=key, state=it.state, leaders=leaders[key], replicas=replicas[key], in_sync=in_sync[key]
            )
            for key, it in sorted(view.brokers.items())
        ],
        partitions=len(partitions),
        under_replicated=len(degraded) - leaders[None],
        offline=leaders[None],
        degraded_topics=list(dict.fromkeys(name for _, _, name in degraded))[:TOPICS_MAX],
        degraded_topic_count=len({name for _, _, name in degraded}),
        tolerance=_tolerance_of(view) if is_current else None,
    )


def _tolerance_of(view: ClusterView) -> FaultTolerance:
    found = fault_tolerance(view.brokers.values(), view.topics.values())
    weaknesses = tuple(
        replace(it, topics=it.topics[:TOPICS_MAX], advice=it.advice.replace("{b}", ""))
        for it in found.weaknesses
    )
    return replace(found, fragile_topics=found.fragile_topics[:TOPICS_MAX], weaknesses=weaknesses)


def _partition_state(partition: PartitionView, log: OffsetAnswer | None) -> PartitionState:
    def lag_of(broker: int) -> int | None:
        end = None if log is None else log.replica_ends.get(broker)
        if log is None or end is None or end == 0 < log.log_end:  # a leader says 0 until the follower reports
            return None
        return max(0, log.log_end - end)

    return PartitionState(
        partition=partition.partition,
        leader=partition.leader,
        high_watermark=None if log is None else log.high_watermark,
        replicas=[
            Replica(broker=it, in_sync=it in partition.isr, eligible=it in partition.elr, lag=lag_of(it))
            for it in partition.replicas
        ],
    )


async def list_partitions(gateway: Gateway, call: HttpCall) -> PartitionStates:
    """List a topic's partitions with their leader, ISR, high watermark and follower lag."""
    client = await gateway.cluster.client()
    view, is_current = await latest_view(client, BROKER_SECONDS)
    topic = view.topics[call.path.topic]
    found = filter(_is_degraded, topic.partitions) if call.query.degraded else topic.partitions
    page, after, total = listing_of(
        found, call.query, lambda it: (it.partition, str(it.partition)), tuple[int, str]
    )
    questions = [Question(topic, it.partition, is_uncommitted=True, with_replicas=True) for it in page]
    responses = await ask_offsets(client, questions, BROKER_SECONDS)
    logs = {key: log for key, log in responses.items() if isinstance(log, OffsetAnswer)}
    return PartitionStates(
        current=is_current,
        brokers={key: it.state for key, it in sorted(view.brokers.items())},
        partitions=[_partition_state(it, logs.get(TopicPartition(topic.name, it.partition))) for it in page],
        total=total,
        next=after,
    )


async def list_events(gateway: Gateway, call: HttpCall) -> Events:
    """List the latest elections, ISR changes, moves, changes of brokers, and repairs of groups."""
    admin = await gateway.admin()
    found = await admin.events(topic=call.query.topic, limit=call.query.limit, partitions_max=3)
    rows = [it.as_dict() | {"time": it.time and to_milliseconds(it.time)} for it in reversed(found)]
    return Events(events=msgspec.convert(rows, list[Event]))


async def describe_load(gateway: Gateway, call: HttpCall) -> ClusterLoad:
    """Return each broker's CPU usage, event loop lag and busiest clients over the last five seconds.

    It waits up to two seconds for a broker, and then lists it in `silent`. `clients` is null unless the
    caller may view the cluster.
    """
    load = await (await gateway.admin()).load(timeout=LOAD_SECONDS)
    brokers = (replace(it, clients=it.clients and it.clients[: call.query.clients]) for it in load.brokers)
    return replace(load, brokers=tuple(brokers))


OPERATIONS = (
    Operation(method="GET", path="/v1/cluster/load", run=describe_load, query=LoadOf, answer=ClusterLoad),
    Operation(method="GET", path="/v1/cluster/state", run=describe_state, answer=ClusterState),
    Operation(method="GET", path="/v1/cluster/events", run=list_events, query=EventListing, answer=Events),
    Operation(
        method="GET",
        path="/v1/topics/{topic}/partitions",
        run=list_partitions,
        query=PartitionListing,
        answer=PartitionStates,
    ),
)
