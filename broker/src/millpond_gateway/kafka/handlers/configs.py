"""DescribeConfigs, AlterConfigs and IncrementalAlterConfigs: the settings of topics.

`topic_settings` translates the names and values of those settings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond.errors import InvalidConfig, MillpondError
from millpond.gateways import TopicView, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.handlers.metadata import find_named_topic
from millpond_gateway.kafka.handlers.topic_settings import (
    ConfigEntry,
    Type,
    broker_defaults,
    change_topic,
    to_kafka,
)
from millpond_gateway.kafka.handlers.topics import (
    DEFAULT_SET,
    NO_ERROR_FIELDS,
    TOPIC_SET,
    Refused,
    error_fields,
    map_concurrently,
)
from millpond_gateway.kafka.protocol.messages import NO_TIME

TOPIC: Final = 2
BROKER: Final = 4
"""Kafka's resource types."""
BROKER_SET: Final = 4
"""The config source for the settings of a broker."""
# The operations of IncrementalAlterConfigs.
SET, DELETE, APPEND, SUBTRACT = range(4)
TIMEOUT_SECONDS: Final = 30.0


# --- what is set ------------------------------------------------------------------------------------------


async def describe_configs(call: KafkaCall) -> Any:
    """DescribeConfigs: the settings of topics, and those broker settings that mean something for a
    gateway.
    """
    request = call.request
    types = call.types
    has_synonyms = getattr(request, "include_synonyms", False)

    async def describe(resource: Any) -> Any:
        what = {"resource_type": resource.resource_type, "resource_name": resource.resource_name}
        try:
            settings, source = await _settings_of_resource(call, resource)
        except (MillpondError, Refused) as error:
            return types.DescribeConfigsResult(configs=(), **what, **error_fields(error))
        keys = resource.configuration_keys
        configs = tuple(
            _describe_setting(
                call, setting, DEFAULT_SET if setting.is_default else source, has_synonyms=has_synonyms
            )
            for setting in settings
            if not keys or setting.name in keys
        )
        return types.DescribeConfigsResult(configs=configs, **what, **NO_ERROR_FIELDS)

    results = await map_concurrently(request.resources, describe)
    return types.DescribeConfigsResponse(throttle_time=NO_TIME, results=results)


async def _settings_of_resource(call: KafkaCall, resource: Any) -> tuple[list[ConfigEntry], int]:
    """Return the settings of a topic or broker, and Kafka's config source for them. Raises Refused."""
    if resource.resource_type == TOPIC:
        topic = await _find_topic(call, resource.resource_name)
        return list(to_kafka(topic.config, topic.min_insync, topic.replicas)), TOPIC_SET
    if resource.resource_type == BROKER:
        known = {str(peer.id) for peer in call.gateway.peers.all}
        if resource.resource_name and resource.resource_name not in known:
            raise Refused(ErrorCode.invalid_request, f"there is no broker {resource.resource_name}")
        brokers = view_of(await call.caller.cluster.client()).brokers
        return [*_gateway_settings(call), *broker_defaults(len(brokers))], BROKER_SET
    raise Refused(ErrorCode.invalid_request, "only topics and brokers have settings here")


def _gateway_settings(call: KafkaCall) -> Iterator[ConfigEntry]:
    """Yield the gateway's values for the Kafka broker settings that clients look for. They are not the
    configuration of the cluster's brokers.
    """
    creates = str(call.gateway.options.creates_topics).lower()
    yield ConfigEntry("auto.create.topics.enable", creates, Type.BOOLEAN, is_default=False, is_read_only=True)
    host, port = call.caller.reached_at
    reached = f"{'SSL' if call.caller.is_encrypted else 'PLAINTEXT'}://{host}:{port}"
    yield ConfigEntry("advertised.listeners", reached, Type.STRING, is_default=False, is_read_only=True)
    yield ConfigEntry("delete.topic.enable", "true", Type.BOOLEAN, is_default=True, is_read_only=True)


def _describe_setting(call: KafkaCall, setting: ConfigEntry, source: int, *, has_synonyms: bool) -> Any:
    types = call.types
    synonym = {"name": setting.name, "value": setting.value, "source": source}
    return types.DescribeConfigsResourceResult(
        name=setting.name,
        value=setting.value,
        read_only=setting.is_read_only,
        config_source=source,
        is_sensitive=False,
        synonyms=(types.DescribeConfigsSynonym(**synonym),) if has_synonyms else (),
        config_type=int(setting.type),
        documentation=None,
    )


async def _find_topic(call: KafkaCall, name: str) -> TopicView:
    return await find_named_topic(await call.caller.cluster.client(), name, TIMEOUT_SECONDS)


# --- changes ----------------------------------------------------------------------------------------------


async def incremental_alter_configs(call: KafkaCall) -> Any:
    """IncrementalAlterConfigs: change the named settings of topics, and leave the others."""

    def operations(resource: Any, _: TopicView) -> Iterator[tuple[int, str, str | None]]:
        return ((config.config_operation, config.name, config.value) for config in resource.configs)

    answers = await _alter_resources(call, operations)
    return call.types.IncrementalAlterConfigsResponse(throttle_time=NO_TIME, responses=answers)


async def alter_configs(call: KafkaCall) -> Any:
    """AlterConfigs: replace all settings of topics. Those that are not named return to their defaults."""

    def operations(resource: Any, topic: TopicView) -> Iterator[tuple[int, str, str | None]]:
        given = {config.name for config in resource.configs}
        yield from ((SET, config.name, config.value) for config in resource.configs)
        yield from (
            (DELETE, setting.name, None)
            for setting in to_kafka(topic.config, topic.min_insync, topic.replicas)
            if not (setting.is_default or setting.is_read_only or setting.name in given)
        )

    answers = await _alter_resources(call, operations)
    return call.types.AlterConfigsResponse(throttle_time=NO_TIME, responses=answers)


async def _alter_resources(call: KafkaCall, operations: Any) -> tuple[Any, ...]:
    times = Counter((resource.resource_type, resource.resource_name) for resource in call.request.resources)

    async def alter(resource: Any) -> Any:
        what = {"resource_type": resource.resource_type, "resource_name": resource.resource_name}
        try:
            if resource.resource_type != TOPIC:
                reason = "only settings of topics can be changed here; brokers have their own configuration"
                raise Refused(ErrorCode.invalid_request, reason)
            if times[resource.resource_type, resource.resource_name] > 1:
                raise Refused(ErrorCode.invalid_request, "the request has this topic more than once")
            topic = await _find_topic(call, resource.resource_name)
            await _apply_operations(call, topic, list(operations(resource, topic)))
        except (MillpondError, Refused) as error:
            return call.types.AlterConfigsResourceResponse(**what, **error_fields(error))
        return call.types.AlterConfigsResourceResponse(**what, **NO_ERROR_FIELDS)

    return await map_concurrently(call.request.resources, alter)


async def _apply_operations(
    call: KafkaCall, topic: TopicView, operations: list[tuple[int, str, str | None]]
) -> None:
    """Validate a topic's config operations, and apply them all in one step."""
    if len({name for _, name, _ in operations}) < len(operations):
        raise Refused(ErrorCode.invalid_request, "the request has a setting more than once")
    given = {}
    deleted = []
    for operation, name, value in operations:
        if operation == DELETE:
            deleted.append(name)
        elif value is None:
            raise Refused(ErrorCode.invalid_request, f"{name} has no value")
        else:
            given[name] = value if operation == SET else _apply_list_operation(topic, operation, name, value)
    client = await call.caller.cluster.client()
    wanted = change_topic(topic.config, given, deleted, topic.replicas)
    if any(wanted) and not call.request.validate_only:
        await client.admin.alter_topic(topic.name, **wanted._asdict(), timeout=TIMEOUT_SECONDS)


def _apply_list_operation(topic: TopicView, operation: int, name: str, value: str) -> str:
    """Apply APPEND or SUBTRACT to a list. Raises InvalidConfig if the setting is not a list."""
    shown = {setting.name: setting for setting in to_kafka(topic.config, topic.min_insync, topic.replicas)}
    found = shown.get(name)
    if operation not in (APPEND, SUBTRACT) or found is None or found.type is not Type.LIST:
        raise InvalidConfig(key=name, reason="is not a list, so nothing can be added to it")
    words = dict.fromkeys(found.value.split(","))
    changed = value.split(",")
    if operation == APPEND:
        return ",".join(words | dict.fromkeys(changed))
    return ",".join(word for word in words if word not in changed)
