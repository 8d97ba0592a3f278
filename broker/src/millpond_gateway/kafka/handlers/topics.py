"""CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords.

`topic_settings` translates the settings of new topics. `configs` shares the helpers here for errors and
concurrency.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, Final, TypeVar

from kio.schema.errors import ErrorCode

from millpond.errors import Forbidden, InvalidConfig, InvalidTopicName, MillpondError, Unauthenticated
from millpond.gateways import find_topic, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.handlers.metadata import topic_uuid
from millpond_gateway.kafka.handlers.topic_settings import (
    default_replicas,
    new_topic,
    to_kafka,
    with_kafka_setting_name,
)
from millpond_gateway.kafka.large import each_of
from millpond_gateway.kafka.protocol.errors import NONE, code_of, explained
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.refused_topics import RefusedTopics

WAIT_SECONDS_MIN: Final = 1.0
WAIT_SECONDS_MAX: Final = 60.0
"""A client's timeout is clamped to this range."""
TOGETHER: Final = 16
"""This many changes of one request are made at the same time."""
DEFAULT: Final = -1
"""The number of partitions or replicas that asks for the default."""
TOPIC_SET: Final = 1
DEFAULT_SET: Final = 5
"""Kafka's config sources: a topic's own value, and a default."""
NOT_ABOUT_SETTINGS: Final = (
    ErrorCode.topic_already_exists,
    ErrorCode.invalid_topic_exception,
    ErrorCode.topic_authorization_failed,
)
"""After these errors, a topic's failed creation is not recorded in `RefusedTopics`."""
REASON_LENGTH_MAX: Final = 500

T = TypeVar("T")
R = TypeVar("R")


class Refused(Exception):
    """The gateway itself refuses a change, with Kafka's code for the reason."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code: Final = code


def clamp_timeout(timeout: timedelta) -> float:
    """Return a request's timeout in seconds, clamped to the range that the gateway allows."""
    return min(max(timeout.total_seconds(), WAIT_SECONDS_MIN), WAIT_SECONDS_MAX)


def error_fields(error: MillpondError | Refused) -> dict[str, Any]:
    """Return the `error_code` and `error_message` fields of a response for an error."""
    if isinstance(error, Refused):
        return {"error_code": error.code, "error_message": str(error)}
    if isinstance(error, InvalidConfig):
        error = with_kafka_setting_name(error)
    return {"error_code": code_of(error), "error_message": str(error)}


NO_ERROR_FIELDS: Final[Mapping[str, Any]] = {"error_code": NONE, "error_message": None}


async def map_concurrently(items: Iterable[T], change: Callable[[T], Awaitable[R]]) -> tuple[R, ...]:
    """Apply `change` to all items, up to TOGETHER at a time, and return the results in order."""
    return tuple(await each_of(change, items, TOGETHER))


async def create_topics(call: KafkaCall) -> Any:
    """CreateTopics: create topics, or with `validate_only` just check the request."""
    request = call.request
    types = call.types
    names = Counter(topic.name for topic in request.topics)

    async def create(topic: Any) -> Any:
        failed = {"name": topic.name, "topic_id": None, "configs": (), "topic_config_error_code": 0}
        try:
            if names[topic.name] > 1:
                raise Refused(ErrorCode.invalid_request, "the request has this topic more than once")
            return await _create_topic(call, topic)
        except (MillpondError, Refused) as error:
            fields = error_fields(error)
            if not request.validate_only and fields["error_code"] not in NOT_ABOUT_SETTINGS:
                await _remember_refusal(call, topic.name, fields["error_message"])
            return types.CreatableTopicResult(**failed | fields)

    wanted = {topic.name: topic for topic in request.topics}
    return types.CreateTopicsResponse(
        throttle_time=NO_TIME, topics=await map_concurrently(wanted.values(), create)
    )


async def _remember_refusal(call: KafkaCall, name: str, reason: str) -> None:
    """Keep a refused topic from being created on first use, but only if the caller has the right to create
    it.
    """
    client = await call.caller.cluster.client()
    if name in view_of(client).topics:
        return
    try:
        # This call only tests the right. It never creates the topic, because its setting is invalid, but
        # brokers check rights and names before settings.
        await client.admin.create_topic(name, config={"": ""}, timeout=WAIT_SECONDS_MIN)
    except (Forbidden, Unauthenticated, InvalidTopicName):
        return
    except MillpondError:
        await call.gateway.part(RefusedTopics).remember(
            view_of(client).full_name(name), reason[:REASON_LENGTH_MAX]
        )


async def _create_topic(call: KafkaCall, topic: Any) -> Any:
    client = await call.caller.cluster.client()
    view = view_of(client)
    if topic.assignments:
        reason = "the cluster chooses the brokers for replicas; give their number only"
        raise Refused(ErrorCode.invalid_replica_assignment, reason)
    if topic.num_partitions != DEFAULT and topic.num_partitions < 1:
        raise Refused(ErrorCode.invalid_partitions, "a topic needs at least 1 partition")
    if topic.replication_factor != DEFAULT and topic.replication_factor < 1:
        raise Refused(ErrorCode.invalid_replication_factor, "a partition needs at least 1 replica")
    for config in topic.configs:
        if config.value is None:
            raise InvalidConfig(key=config.name, reason="has no value")
    is_default = topic.replication_factor == DEFAULT
    replicas = default_replicas(len(view.brokers)) if is_default else topic.replication_factor
    settings = new_topic({each.name: each.value for each in topic.configs}, replicas)
    if call.request.validate_only:
        if topic.name in view.topics:
            raise Refused(ErrorCode.topic_already_exists, "the topic already exists")
        if replicas > len(view.brokers):
            reason = f"{replicas} replicas need as many brokers, and the cluster has {len(view.brokers)}"
            raise Refused(ErrorCode.invalid_replication_factor, reason)
        fields = {"num_partitions": topic.num_partitions, "replication_factor": topic.replication_factor}
        return call.types.CreatableTopicResult(
            name=topic.name, topic_id=None, topic_config_error_code=0, configs=(), **fields, **NO_ERROR_FIELDS
        )
    more = {} if topic.num_partitions == DEFAULT else {"partitions": topic.num_partitions}
    made = await client.admin.create_topic(
        topic.name,
        replicas=None if is_default else replicas,
        min_insync=settings.min_insync,
        config=settings.config,
        timeout=clamp_timeout(call.request.timeout),
        **more,
    )
    await call.gateway.part(RefusedTopics).forget(view.full_name(topic.name))
    return call.types.CreatableTopicResult(
        name=topic.name,
        topic_id=made.id,
        topic_config_error_code=0,
        num_partitions=len(made.partitions),
        replication_factor=made.replicas,
        configs=tuple(
            call.types.CreatableTopicConfigs(
                name=setting.name,
                value=setting.value,
                read_only=setting.is_read_only,
                config_source=DEFAULT_SET if setting.is_default else TOPIC_SET,
                is_sensitive=False,
            )
            for setting in to_kafka(made.config, made.min_insync, made.replicas)
        )
        if call.version >= 5
        else (),
        **NO_ERROR_FIELDS,
    )


async def delete_topics(call: KafkaCall) -> Any:
    """DeleteTopics: delete topics by name or, from version 6 on, by id."""
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    names = {topic_uuid(topic): name for name, topic in view_of(client).topics.items()}
    timeout = clamp_timeout(request.timeout)

    async def delete(wanted: tuple[str | None, Any]) -> Any:
        name, topic_id = wanted
        answer = {"name": name, "topic_id": topic_id}
        try:
            if times[wanted] > 1:
                raise Refused(ErrorCode.invalid_request, "the request has this topic more than once")
            if name is None:
                if topic_id not in names:
                    raise Refused(ErrorCode.unknown_topic_id, "no topic has this id")
                name = answer["name"] = names[topic_id]
            await client.admin.delete_topic(name, timeout=timeout)
        except (MillpondError, Refused) as error:
            return types.DeletableTopicResult(**answer, **error_fields(error))
        return types.DeletableTopicResult(**answer, **NO_ERROR_FIELDS)

    if call.version >= 6:
        wanted = [(topic.name, topic.topic_id) for topic in request.topics]
    else:
        wanted = [(name, None) for name in request.topic_names]
    times = Counter(wanted)
    answers = await map_concurrently(times, delete)
    return types.DeleteTopicsResponse(throttle_time=NO_TIME, responses=answers)


async def create_partitions(call: KafkaCall) -> Any:
    """CreatePartitions: add partitions to topics."""
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    timeout = clamp_timeout(request.timeout)

    async def add(topic: Any) -> Any:
        try:
            if topic.assignments:
                reason = "the cluster chooses the brokers for replicas"
                raise Refused(ErrorCode.invalid_replica_assignment, reason)
            count = len((await find_topic(client, topic.name, timeout)).partitions)
            if topic.count <= count:
                reason = f"the topic has {count} partitions already, and can only get more"
                raise Refused(ErrorCode.invalid_partitions, reason)
            if not request.validate_only:
                await client.admin.alter_topic(topic.name, partitions=topic.count, timeout=timeout)
        except (MillpondError, Refused) as error:
            return types.CreatePartitionsTopicResult(name=topic.name, **error_fields(error))
        return types.CreatePartitionsTopicResult(name=topic.name, **NO_ERROR_FIELDS)

    answers = await map_concurrently(request.topics, add)
    return types.CreatePartitionsResponse(throttle_time=NO_TIME, results=answers)


async def delete_records(call: KafkaCall) -> Any:
    """DeleteRecords: delete the records before an offset. Any gateway does this for any partition."""
    request = call.request
    types = call.types
    client = await call.caller.cluster.client()
    timeout = clamp_timeout(request.timeout)

    async def delete(wanted: tuple[str, Any]) -> Any:
        name, partition = wanted
        number = partition.partition_index
        offset = partition.offset
        try:
            if offset < -1:
                raise Refused(ErrorCode.offset_out_of_range, "offsets begin at 0; -1 is the end")
            starts = await client.admin.trim_topic(
                name, before="end" if offset == -1 else offset, partition=number, timeout=timeout
            )
        except (MillpondError, Refused) as error:
            code = explained(error_fields(error)["error_code"], error)
            return types.DeleteRecordsPartitionResult(
                partition_index=number, low_watermark=-1, error_code=code
            )
        return types.DeleteRecordsPartitionResult(
            partition_index=number, low_watermark=starts[number], error_code=NONE
        )

    async def topic(wanted: Any) -> Any:
        partitions = await map_concurrently(
            [(wanted.name, partition) for partition in wanted.partitions], delete
        )
        return types.DeleteRecordsTopicResult(name=wanted.name, partitions=partitions)

    return types.DeleteRecordsResponse(
        throttle_time=NO_TIME, topics=await map_concurrently(request.topics, topic)
    )
