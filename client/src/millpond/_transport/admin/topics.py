"""Calls that read and change topics, partitions and voters. They use the types of `_core`.

A change of the metadata returns once the connection's view includes it. Trims and compactions change logs,
and go to the partitions' leaders.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView, ClusterView, PartitionView, TopicView
from millpond._transport.admin.metadata import current, newest, wait_for_all_leaders
from millpond._transport.connection.channel import NOTHING
from millpond._transport.connection.connection import ATTEMPT_SECONDS, Connection
from millpond._transport.connection.convert import broker_of, topic_of
from millpond._transport.connection.retry import Answers, Retry
from millpond.v1 import admin_pb2, metadata_pb2
from millpond.wire.errors import (
    InvalidRequest,
    MillpondError,
    TopicExists,
    UnknownTopic,
)
from millpond.wire.records.record import TopicPartition

_log: Final = logging.getLogger("millpond")


class CompactedPartition(NamedTuple):
    """What compaction has removed from one partition, or would remove."""

    size_bytes: int
    """The size of the partition on its leader before compaction."""
    removed_bytes: int
    removed_records: int


ADMIN: Final = admin_pb2.DESCRIPTOR.services_by_name["AdminService"]


async def create_topic(
    connection: Connection,
    name: str,
    deadline: Deadline,
    *,
    partitions: int,
    replicas: int | None,
    min_insync: int | None,
    config: Mapping[str, str],
) -> TopicView:
    """Create a topic."""
    request = admin_pb2.CreateTopicRequest(
        name=name, partitions=partitions, replicas=replicas, min_insync=min_insync, config=config
    )
    unanswered: list[str] = []
    try:
        response = await connection.call_any(ADMIN, "CreateTopic", request, deadline, unanswered=unanswered)
    except TopicExists:
        if not unanswered:
            raise
        # Most likely this call created the topic, and its answer was lost with the connection. A topic of
        # another client with the same name and number of partitions serves as well.
        topic = await connection.topic(name, deadline)
        if len(topic.partitions) != partitions:
            raise
        return topic
    return await _topic_once_in_view(connection, response, deadline)


async def check_topic(connection: Connection, name: str, deadline: Deadline, **declared: Any) -> None:
    """Raise InvalidConfig unless the topic meets a declaration (rule 81): the options of `create_topic`."""
    request = admin_pb2.CheckTopicRequest(
        declared=admin_pb2.CreateTopicRequest(name=name, **declared), version=connection.view.version
    )
    await connection.call_any(ADMIN, "CheckTopic", request, deadline)


async def create_companion(
    connection: Connection,
    owner: TopicView,
    name: str,
    deadline: Deadline,
    partitions: int | None = None,
    *,
    flush: str | None = None,
) -> None:
    """Create a companion topic of `owner`, such as a priority topic, unless it exists.

    It gets the owner's settings. By default it also gets as many partitions and the same `flush`, which
    cannot be changed later.
    """
    request = admin_pb2.CreateTopicRequest(
        name=name,
        companion_of=owner.name,
        partitions=partitions or len(owner.partitions),
        replicas=owner.replicas,
        min_insync=owner.min_insync,
        config=owner.config if flush is None else {**owner.config, "flush": flush},
    )
    try:
        response = await connection.call_any(ADMIN, "CreateTopic", request, deadline)
    except TopicExists:
        await connection.topic(name, deadline)
    else:
        await connection.newer_than(response.version - 1, deadline)


async def alter_topic(
    connection: Connection,
    name: str,
    deadline: Deadline,
    *,
    partitions: int | None,
    config: Mapping[str, str],
    unset: Iterable[str],
    min_insync: int | None,
    replicas: int | None = None,
    reorder_keys: bool = False,
) -> TopicView:
    """Change a topic. The change holds at every leader when this returns."""
    request = admin_pb2.AlterTopicRequest(
        name=name,
        partitions=partitions,
        set=config,
        unset=unset,
        min_insync=min_insync,
        replicas=replicas,
        reorder_keys=reorder_keys,
    )
    response = await connection.call_any(ADMIN, "AlterTopic", request, deadline)
    await wait_for_all_leaders(connection, response.version, deadline)
    return await _topic_once_in_view(connection, response, deadline)


async def _topic_once_in_view(
    connection: Connection, response: admin_pb2.TopicResponse, deadline: Deadline
) -> TopicView:
    await connection.newer_than(response.version - 1, deadline)
    return topic_of(response.topic)


async def delete_topic(
    connection: Connection, name: str, deadline: Deadline, *, discards_jobs: bool = False
) -> None:
    """Delete a topic. `discards_jobs`: even if it is an app's queue or state, with unfinished jobs."""
    request = admin_pb2.DeleteTopicRequest(name=name, discard_jobs=discards_jobs)
    unanswered: list[str] = []
    try:
        response = await connection.call_any(ADMIN, "DeleteTopic", request, deadline, unanswered=unanswered)
    except UnknownTopic:
        if not unanswered:
            raise
        return  # an earlier attempt deleted it, and its answer was lost
    await connection.newer_than(response.version - 1, deadline)


async def describe(connection: Connection, topics: Iterable[str], deadline: Deadline) -> list[TopicView]:
    """Describe these topics, or all without names. The answer is not older than the client's view."""
    answer = await current(connection, metadata_pb2.DescribeRequest(topics=topics), deadline)
    return sorted((topic_of(topic) for topic in answer.topics), key=lambda topic: topic.name)


async def out_of_touch(connection: Connection, deadline: Deadline) -> tuple[int, float] | None:
    """If the broker that answers has lost touch with the controller, return its id and the seconds since."""
    told = (await newest(connection, NOTHING, deadline)).metadata
    return (told.told_by, told.unheard_ms / 1000) if told.out_of_touch else None


async def brokers(connection: Connection, deadline: Deadline) -> tuple[list[BrokerView], int | None]:
    """Return the brokers and the controller's id from the newest answer.

    The controller is None if that answer is older than the client's view.
    """
    told = await newest(connection, NOTHING, deadline)
    controller = None if told.behind else told.metadata.controller_id or None
    return sorted(broker_of(broker) for broker in told.metadata.brokers), controller


async def reassign(
    connection: Connection,
    name: str,
    replicas: Mapping[int, Iterable[int]],
    deadline: Deadline,
    throttle: int = 0,
) -> TopicView:
    """Start moving partitions to other brokers."""
    request = admin_pb2.ReassignPartitionsRequest(
        name=name,
        partitions=[
            admin_pb2.PartitionReplicas(partition=number, replicas=members)
            for number, members in sorted(replicas.items())
        ],
        throttle=throttle,
    )
    response = await connection.call_any(ADMIN, "ReassignPartitions", request, deadline)
    return await _topic_once_in_view(connection, response, deadline)


async def moved(
    connection: Connection, topic: TopicView, partitions: Iterable[int], deadline: Deadline
) -> TopicView:
    """Wait until the reassignment of these partitions is complete. Raises UnknownTopic if the topic is
    deleted.
    """
    numbers = tuple(partitions)

    def is_done(view: ClusterView) -> bool:
        now = view.topics.get(topic.name)
        if now is None or now.topic_id != topic.topic_id:
            return True
        return not any(now.partitions[number].is_moving for number in numbers)

    view = await connection.until(is_done, deadline, f"moving replicas of topic {topic.name!r}")
    now = view.topics.get(topic.name)
    if now is None or now.topic_id != topic.topic_id:
        raise UnknownTopic(topic=topic.name)
    return now


async def elect_leaders(
    connection: Connection, name: str, partitions: Iterable[int], deadline: Deadline, *, unclean: bool
) -> dict[TopicPartition, int]:
    """Elect leaders, and return the new leader of each partition whose leader has changed."""
    request = admin_pb2.ElectLeadersRequest(name=name, partitions=partitions, unclean=unclean)
    response = await connection.call_any(ADMIN, "ElectLeaders", request, deadline)
    await connection.newer_than(response.version - 1, deadline)
    return _leaders_by_partition(response.elected)


async def drain(
    connection: Connection, broker: int, deadline: Deadline
) -> tuple[dict[TopicPartition, int], dict[TopicPartition, int]]:
    """Move leadership away from a broker. Returns the moved partitions, and those that it still leads."""
    request = admin_pb2.DrainBrokerRequest(broker_id=broker)
    response = await connection.call_any(ADMIN, "DrainBroker", request, deadline)
    await connection.newer_than(response.version - 1, deadline)
    return _leaders_by_partition(response.moved), _leaders_by_partition(response.remaining)


async def change_voters(
    connection: Connection, method: str, broker: int, deadline: Deadline
) -> tuple[int, ...]:
    """Call `method`, "AddVoter" or "RemoveVoter", and return the ids of all voters."""
    request: admin_pb2.AddVoterRequest | admin_pb2.RemoveVoterRequest
    if method == "AddVoter":
        request = admin_pb2.AddVoterRequest(broker_id=broker)
    else:
        request = admin_pb2.RemoveVoterRequest(broker_id=broker)
    response = await connection.call_any(ADMIN, method, request, deadline)
    await connection.newer_than(response.version - 1, deadline)
    return tuple(response.voters)


async def balance(
    connection: Connection, deadline: Deadline, *, on: bool | None, after_ms: int | None, throttle: int | None
) -> tuple[bool, int, int, str]:
    """Change those settings of automatic balancing that are not None.

    Return whether balancing is on, `replace_after_ms`, `throttle`, and the status line.
    """
    request = admin_pb2.BalanceRequest(replace_after_ms=after_ms, throttle=throttle)
    if on is not None:
        request.on = on
    found = await connection.call_any(
        ADMIN, "Balance", request, deadline, accept=lambda answer: answer.version >= connection.view.version
    )
    await connection.newer_than(found.version - 1, deadline)
    return found.on, found.replace_after_ms, found.throttle, found.status


async def set_leaving(connection: Connection, brokers: Iterable[int], deadline: Deadline) -> None:
    """Mark exactly these brokers as leaving, so that they get no new replicas."""
    request = admin_pb2.SetLeavingRequest(broker_ids=sorted(brokers))
    response = await connection.call_any(ADMIN, "SetLeaving", request, deadline)
    await connection.newer_than(response.version - 1, deadline)


async def forget_broker(
    connection: Connection, broker: int, deadline: Deadline, *, lose_records: bool
) -> None:
    """Remove a stopped broker from the cluster; with `lose_records`, give up its data directory."""
    request = admin_pb2.ForgetBrokerRequest(broker_id=broker, lose_records=lose_records)
    response = await connection.call_any(ADMIN, "ForgetBroker", request, deadline)
    await connection.newer_than(response.version - 1, deadline)


def _leaders_by_partition(partitions: Iterable[admin_pb2.LedPartition]) -> dict[TopicPartition, int]:
    return {TopicPartition(led.topic, led.partition): led.leader for led in partitions}


async def trim_topic(
    connection: Connection, topic: TopicView, before: Mapping[int, int], deadline: Deadline
) -> dict[int, int]:
    """Delete the records before these offsets, by partition, and return the new log starts.

    The request is repeated at each leader until it answers. Trimming twice has no further effect.
    """
    retry = Retry(connection, deadline, attempt_s=ATTEMPT_SECONDS, topics=[topic])

    async def trim(broker: int, offsets: Mapping[TopicPartition, int]) -> Answers[int]:
        partitions = [
            admin_pb2.TrimPartition(partition=key.partition, before_offset=offset)
            for key, offset in offsets.items()
        ]
        request = admin_pb2.TrimTopicRequest(topic_id=topic.topic_id, partitions=partitions)
        response = await retry.call(broker, ADMIN, "TrimTopic", request)
        return {TopicPartition(topic.name, number): at for number, at in response.log_starts.items()}, None

    offsets = {TopicPartition(topic.name, number): offset for number, offset in before.items()}
    return {key.partition: start for key, start in (await retry.call_leaders(offsets, trim)).items()}


async def give_up_damaged(
    connection: Connection, topic: TopicView, number: int, deadline: Deadline
) -> list[range]:
    """Ask the leader, or else the last eligible replica, to give up the batches that are damaged in every
    replica. Return the lost offsets.
    """
    request = admin_pb2.GiveUpDamagedRequest(topic_id=topic.topic_id, partition=number)
    retry = Retry(connection, deadline, attempt_s=math.inf, topics=[topic])
    while True:
        state = _current_partition(connection, topic, number)
        if state.leader is None and len(state.elr) != 1:
            raise InvalidRequest(reason=f"{topic.name}-{number} waits for its brokers; bring them back first")
        try:
            response = await retry.call(state.leader or state.elr[0], ADMIN, "GiveUpDamaged", request)
        except MillpondError as error:
            await retry.pause(error)
        else:
            return [range(*part) for part in sorted(response.lost.items())]


async def compact_topic(
    connection: Connection, topic: TopicView, partitions: Iterable[int], deadline: Deadline, *, dry_run: bool
) -> dict[int, CompactedPartition]:
    """Compact partitions now, or with `dry_run` only find out what that would remove.

    First the leaders compact, concurrently; if a partition's leader changes, the new one is asked. Then the
    followers compact, each up to the same offset as its leader.
    """
    retry = Retry(connection, deadline, attempt_s=math.inf, topics=[topic])
    leaders: dict[int, int] = {}

    async def compact(
        broker: int, group: Mapping[TopicPartition, int]
    ) -> Answers[admin_pb2.CompactedPartition]:
        request = admin_pb2.CompactTopicRequest(
            topic_id=topic.topic_id, partitions=group.values(), dry_run=dry_run
        )
        response = await retry.call(broker, ADMIN, "CompactTopic", request)
        leaders.update((part.partition, broker) for part in response.partitions)
        return {TopicPartition(topic.name, part.partition): part for part in response.partitions}, None

    numbers = {TopicPartition(topic.name, number): number for number in partitions}
    results = {key.partition: part for key, part in (await retry.call_leaders(numbers, compact)).items()}
    if not dry_run:
        ends = {number: result.stable_end for number, result in results.items()}
        await _compact_followers(connection, topic, ends, leaders, deadline)
    return {
        number: CompactedPartition(result.size_bytes, result.removed_bytes, result.removed_records)
        for number, result in results.items()
    }


async def _compact_followers(
    connection: Connection,
    topic: TopicView,
    stable_ends: Mapping[int, int],
    leaders: Mapping[int, int],
    deadline: Deadline,
) -> None:
    """Compact the replicas that did not lead. Brokers work concurrently."""

    async def compact_on_broker(broker: int) -> None:
        for number, stable_end in stable_ends.items():
            if broker != leaders[number]:
                await _compact_follower(connection, broker, topic, number, deadline, end=stable_end)

    for ended in await asyncio.gather(
        *map(compact_on_broker, connection.view.brokers), return_exceptions=True
    ):
        if ended is not None:
            raise ended


async def _compact_follower(
    connection: Connection, broker: int, topic: TopicView, number: int, deadline: Deadline, *, end: int
) -> None:
    """Compact one follower's replica up to `end`.

    While the follower is in sync, failures are retried. Otherwise a warning is logged.
    """
    request = admin_pb2.CompactTopicRequest(
        topic_id=topic.topic_id, partitions=[number], stable_ends={number: end}
    )
    retry = Retry(connection, deadline, attempt_s=math.inf, topics=[topic], is_in_doubt=True)
    while broker in _current_partition(connection, topic, number).replicas:
        try:
            await retry.call(broker, ADMIN, "CompactTopic", request)
        except MillpondError as error:
            if broker in _current_partition(connection, topic, number).isr:
                await retry.pause(error)
                continue
            _log.warning(
                "%s-%d was not compacted on broker %d, which is not in sync", topic.name, number, broker
            )
        return


def _current_partition(connection: Connection, topic: TopicView, number: int) -> PartitionView:
    """Return the current view of a partition. Raises UnknownTopic."""
    found = connection.view.topics.get(topic.name)
    if found is None or found.topic_id != topic.topic_id:
        raise UnknownTopic(topic=topic.name)
    return found.partitions[number]


async def list_settings(connection: Connection, deadline: Deadline) -> Sequence[admin_pb2.TopicSetting]:
    """Ask any broker which settings topics can have."""
    request = admin_pb2.ListTopicSettingsRequest()
    answer: admin_pb2.ListTopicSettingsResponse = await connection.call_any(
        ADMIN, "ListTopicSettings", request, deadline
    )
    return answer.settings
