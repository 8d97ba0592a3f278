"""Compares all that brokers store besides records, in a drained cluster and in its successor (rule M5).

standby-forgets     the successor has each topic's settings, and each group, queue and scheduled message

The state is read from the brokers' memory, and not as a backup reads it. Every field is compared unless
`STAYS_BEHIND` names it. So a new field that a backup leaves out fails here.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter
from typing import Any, Final, cast
from unittest.mock import patch

from millpond.client import Client
from millpond.mirror import _promoting
from millpond.wire.errors import MillpondError
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.schedules import MadeId
from millpond_broker.core.cluster import internal_topics
from millpond_broker.core.groups.state import CONSUMERS, Group, Position
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.queues.deferred.store import DeferredMessages
from millpond_broker.core.queues.progress import Change, Progress, Redelivery
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.core.schedules.messages import Message, decode_message
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed.context import RunContext

STAYS_BEHIND: Final[Mapping[type, Mapping[str, str]]] = {
    MetadataImage: {
        "version cluster_id feature_level voters controller_id controller_epoch brokers": "of its machines",
        "next_producer_id proposers agreed_at_ms balancing role history": "of its own work",
        "topics topic_ids summary": "topics are compared by name",
    },
    AccessImage: {"has_withdrawals": "a restore takes that for true in any cluster that was a standby"},
    TopicImage: {
        "topic_id replicas min_insync partitions config_set": "each cluster places its replicas",
        "trimmed_to": "a standby does not copy trims, so its readers raise (rule G11)",
    },
    TopicConfig: {"catch_up_rate": "likewise"},
    QueueSettings: {"seen_day since": "brokers set them"},
    Group: {
        "empty_since_ms epoch metadata_version is_balanced members patterns held revoked": "of members",
        "follows_skips reset_id failures": "likewise: the successor's members join and report anew",
        "staged": "of open transactions, which a drain aborts",
    },
    Position: {"leader_epoch": "each cluster has its own"},
    Progress: {"letter_producer": "it has no use in another log", "leased_to slots taken freed": "of leases"},
    Redelivery: {"ticket is_out limit has_slot": "of leases", "is_fresh": "any message may have run"},
    Message: {"number": "an offset in the coordinator's log"},
}
"""The fields that a successor need not have, with the reason."""

State = dict[Any, Any]


class _NotLoaded(Exception):
    """A coordinator does not serve just now."""


def compare_at_promotions(context: RunContext) -> None:
    """From now on, compare the clusters whenever a drain has installed its moment."""
    install = _promoting._install
    worlds = (context.world, *context.world.neighbours)

    async def installing(standby: Client, **options: Any) -> _promoting.Promoted:
        promoted = await install(standby, **options)
        by_role = {world.image.role.name: world for world in worlds}
        has_lost = context.world.rotted or "a loss" in context.faults
        if by_role.keys() == {"retired", "promoting"} and not has_lost:
            _compare(by_role["retired"], by_role["promoting"])
        return promoted

    context.patches.enter_context(patch.object(_promoting, "_install", installing))


def _compare(source: World, successor: World) -> None:
    readers: Mapping[str, Callable[[World], State]] = {
        "metadata": _metadata,
        "groups": _groups,
        "queues": _queues,
        "scheduled messages": _scheduled,
    }
    for kind, read in readers.items():
        try:
            wanted, found = read(source), read(successor)
        except _NotLoaded:
            continue
        for key in _grants_changed_while_closed(source):
            wanted.pop(key, None)
            found.pop(key, None)
        if read is _queues:
            _add_lost_attempts(wanted, found)
        for key in sorted(wanted.keys() | found.keys(), key=repr):
            if wanted.get(key) != found.get(key):
                told = f"of {kind}, {key} is {found.get(key)}, and was {wanted.get(key)}"
                raise Anomaly("standby-forgets", told)
        if wanted:
            source.count(f"{kind} compared after a drain")


def _add_lost_attempts(wanted: State, found: State) -> None:
    """Allow a job exactly one more failure, as the death of its worker. `orders` judges which need it."""
    for key, entries in found.items():
        group, _, _, field = key
        if field != "redeliveries" or not is_queue_of_app(group):
            continue
        for offset, entry in entries.items():
            before = wanted.get(key, {}).get(offset, _plain(Redelivery(0), {}))
            if entry == before | {"failures": before["failures"] + 1, "reason": "the worker was lost"}:
                wanted.setdefault(key, {})[offset] = entry


def _grants_changed_while_closed(world: World) -> set[Any]:
    """Return the grants that were changed so late that the change may count only for the old cluster."""
    latest = _grants(world.image)
    changed = set()
    for _, image in sorted(world.voters.snapshots.items(), reverse=True):
        grants = _grants(image)
        changed |= {key for key in latest.keys() | grants.keys() if latest.get(key) != grants.get(key)}
        if not image.role.is_read_only:
            break
    return changed


def _grants(image: MetadataImage) -> State:
    """Return each token, user, rule, member and quota under a key of its own."""
    access = _plain(image.access, {})
    found = {}
    for kind, grants in (access.pop("rights") | access).items():
        if isinstance(grants, Mapping):
            found |= {("access", kind, repr(key)): grant for key, grant in grants.items()}
        else:
            found |= {("access", kind, repr(grant)): True for grant in grants}
    return found


def _plain(value: Any, names: Mapping[Any, str]) -> Any:
    """Return a value without what stays behind, and with the `names` of topics in place of their ids."""
    if isinstance(value, OffsetSet):
        return [*value]
    if isinstance(value, DeferredMessages):
        return [*value.rows()]
    if isinstance(value, str | bytes):
        return names.get(value, value)
    if isinstance(value, Mapping):
        return {names.get(key, key): _plain(each, names) for key, each in value.items()}
    if isinstance(value, Group):
        named = {
            topic_id: {number: Position(*stored) for number, stored in positions.items()}
            for topic_id, positions in value.positions.items()
        }
        value = dataclasses.replace(value, positions=cast(Any, named))
    if dataclasses.is_dataclass(value):
        fields = [field.name for field in dataclasses.fields(value)]
    elif hasattr(value, "_fields"):
        fields = list(value._fields)
    else:
        return value
    left_out = " ".join(STAYS_BEHIND.get(type(value), ())).split()
    return {name: _plain(getattr(value, name), names) for name in fields if name not in left_out}


def _names(world: World) -> dict[Any, str]:
    topics = world.image.topics.values()
    return {key: f"<{topic.name}>" for topic in topics for key in (topic.topic_id, topic.topic_id.hex())}


def _coordinators(world: World, topic: internal_topics.InternalTopic, path: str) -> Iterator[Any]:
    """Yield the coordinators of an internal topic. `path` leads to them from a broker's features."""
    image = world.image.topics.get(topic.topic_id)
    for number, state in enumerate(() if image is None else image.partitions):
        broker = None if state.leader is None else world.hosts[state.leader].broker
        if broker is None or broker._features is None:
            raise _NotLoaded
        try:
            (coordinator,) = attrgetter(path)(broker._features).here([number])
        except MillpondError:
            raise _NotLoaded from None
        if coordinator.host.leader.config.leader_epoch != state.leader_epoch:
            raise _NotLoaded
        yield coordinator


def _metadata(world: World) -> State:
    names = _names(world)
    found: State = _plain(world.image, names) | _grants(world.image)
    del found["access"]
    for topic in world.image.topics.values():
        if not internal_topics.is_internal(topic.topic_id):
            found[names[topic.topic_id]] = _plain(topic, names), len(topic.partitions)
    return found


def _groups(world: World) -> State:
    names = _names(world)
    found = {}
    for coordinator in _coordinators(world, internal_topics.GROUPS, "groups._coordinators"):
        for name, group in coordinator.groups.items():
            if group.kind != CONSUMERS:
                continue
            values = _plain(group, names)
            # It makes no difference which deleted topic a group has known under a name.
            values["named"] = {topic: names.get(its_id) for topic, its_id in group.named.items()}
            found |= {(name, field): value for field, value in values.items() if value and field != "kind"}
    return found


def _queues(world: World) -> State:
    names = _names(world)
    found = {}
    for coordinator in _coordinators(world, internal_topics.QUEUES, "queues._coordinators._coordinators"):
        for (group, topic_id, number), stored in coordinator._machine._stored.items():
            if topic_id in names:
                values = _plain(_without_ended(stored.progress), names)
                key = group, names[topic_id], number
                found |= {(*key, field): value for field, value in values.items() if value}
    return found


def _without_ended(progress: Progress) -> Progress:
    """Settle the messages that are cancelled or dead, as a promotion may."""
    ended = [at for at, entry in progress.redeliveries.items() if entry.is_cancelled or entry.is_dead]
    progress = progress.copy()
    progress.apply(Change(settled=[Range(at, at + 1) for at in sorted(ended)]))
    return progress


def _scheduled(world: World) -> State:
    names = _names(world)
    found = {}
    for coordinator in _coordinators(world, internal_topics.SCHEDULED, "schedules._coordinators"):
        pending = coordinator._machine.pending
        for entry in pending.entries_for_targets(list(pending.counts), len(pending)):
            message = decode_message(coordinator.host.records([entry.offset])[entry.offset])
            if message.topic_id in names:
                its_id = message.id or str(MadeId(coordinator._number, entry.number, message.due_ms))
                found[names[message.topic_id], its_id] = _plain(message._replace(id=its_id), names)
    return found


def may_be_sending(world: World) -> bool:
    """Whether a scheduled message may be on its way to its topic."""
    try:
        coordinators = _coordinators(world, internal_topics.SCHEDULED, "schedules._coordinators")
        return any(coordinator._machine.batches for coordinator in coordinators)
    except _NotLoaded:
        return True
