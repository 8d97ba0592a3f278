"""Routes that manage topics, and report the cluster's status and the gateway's readiness."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import msgspec

from millpond.admin import ClusterStatus, TopicDescription
from millpond.errors import InvalidRequest, Unauthenticated
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, Partition, Seconds, TopicName
from millpond_gateway.http.pages import Next, Page, page_of
from millpond_gateway.http.values import Text, bytes_of

Setting = str | int | float | bool | None


class NewTopic(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A topic to create. `partitions` defaults to 3. With `exist_ok`, an existing topic is described and left
    unchanged, provided that it has at least `partitions`, and has or once had every other given value.
    """

    name: TopicName
    partitions: Partition | None = None
    replicas: Partition | None = None
    min_insync: Partition | None = None
    config: dict[str, Setting] = {}
    exist_ok: bool = False


class TopicChange(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """More partitions, other settings, and settings that return to their defaults. A multiple of the
    partitions keeps the order of each key. `reorder_keys` allows a change that cannot keep it.
    """

    partitions: Partition | None = None
    config: dict[str, Setting] = {}
    unset: list[str] = []
    reorder_keys: bool = False


class ErasedKeys(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The keys to erase. With `dry_run`, their records are only counted."""

    keys: list[Text]
    dry_run: bool = False
    timeout: Annotated[Seconds, msgspec.Meta(description="Seconds to wait.")] = 3600


class Erasure(msgspec.Struct, kw_only=True):
    """What was erased, or what a dry run would erase. `by_key` counts each key's records and scheduled
    messages, `unmatched` has the keys without any, and `kept` says what has to stay.
    """

    records: int
    scheduled: int
    rewritten_bytes: int
    remaining: list[str]
    by_key: dict[str, int]
    unmatched: list[str]
    kept: list[str]


class Topics(msgspec.Struct, kw_only=True):
    """Topics by name. The offsets of their logs are left out."""

    topics: list[TopicDescription]
    next: Next = None


class Ready(msgspec.Struct, kw_only=True):
    """The gateway is connected to the cluster."""

    ready: Annotated[bool, msgspec.Meta(examples=[True])] = True


async def list_topics(gateway: Gateway, call: HttpCall) -> Topics:
    """List topics."""
    found = await (await gateway.cluster.client()).admin.list_topics()
    topics, after = page_of(found, call.query, lambda each: each.name, str)
    return Topics(topics=topics, next=after)


async def create_topic(gateway: Gateway, call: HttpCall) -> TopicDescription:
    """Create a topic."""
    wanted: NewTopic = call.body
    return await (await gateway.cluster.client()).admin.create_topic(
        wanted.name,
        partitions=wanted.partitions,
        replicas=wanted.replicas,
        min_insync=wanted.min_insync,
        config=wanted.config,
        exist_ok=wanted.exist_ok,
    )


async def describe_topic(gateway: Gateway, call: HttpCall) -> TopicDescription:
    """Describe a topic: its settings, its partitions, and where their logs begin and end."""
    return await (await gateway.cluster.client()).admin.describe_topic(call.path.topic)


async def alter_topic(gateway: Gateway, call: HttpCall) -> TopicDescription:
    """Add partitions or change settings."""
    change: TopicChange = call.body
    return await (await gateway.cluster.client()).admin.alter_topic(
        call.path.topic,
        partitions=change.partitions,
        config=change.config,
        unset=change.unset,
        reorder_keys=change.reorder_keys,
    )


async def delete_topic(gateway: Gateway, call: HttpCall) -> None:
    """Delete a topic and all its messages."""
    await (await gateway.cluster.client()).admin.delete_topic(call.path.topic)


async def erase_keys(gateway: Gateway, call: HttpCall) -> Erasure:
    """Erase the records of keys from a topic, on every broker's disk.

    This covers priorities, dead letters, scheduled messages and failure reasons. If anything may remain, the
    error is ERASURE_INCOMPLETE, and the brokers continue by themselves.
    """
    wanted: ErasedKeys = call.body
    keys = [key for text in wanted.keys if (key := bytes_of(text, "keys")) is not None]
    if len(keys) < len(wanted.keys):
        raise InvalidRequest(reason="keys: records without a key cannot be erased")
    admin = (await gateway.cluster.client()).admin
    erasure = await admin.erase(call.path.topic, keys=keys, dry_run=wanted.dry_run, timeout=wanted.timeout)
    return Erasure(**erasure.as_dict())


async def cluster(gateway: Gateway, _call: HttpCall) -> ClusterStatus:
    """Describe the brokers and what is wrong with them, and all topics."""
    return await (await gateway.cluster.client()).admin.status()


async def ready(gateway: Gateway, _call: HttpCall) -> Ready:
    """Whether this gateway has reached the cluster since it started, for health checks."""
    with suppress(Unauthenticated):  # the cluster is there, and asks callers for a token
        await gateway.cluster.client()
    return Ready()


OPERATIONS = (
    Operation(method="GET", path="/v1/topics", run=list_topics, query=Page, answer=Topics),
    Operation(
        method="POST", path="/v1/topics", run=create_topic, body=NewTopic, answer=TopicDescription, status=201
    ),
    Operation(method="GET", path="/v1/topics/{topic}", run=describe_topic, answer=TopicDescription),
    Operation(
        method="PATCH", path="/v1/topics/{topic}", run=alter_topic, body=TopicChange, answer=TopicDescription
    ),
    Operation(method="DELETE", path="/v1/topics/{topic}", run=delete_topic, status=204),
    Operation(
        method="POST", path="/v1/topics/{topic}/erase", run=erase_keys, body=ErasedKeys, answer=Erasure
    ),
    Operation(method="GET", path="/v1/cluster", run=cluster, answer=ClusterStatus),
    Operation(method="GET", path="/readyz", run=ready, answer=Ready),
)
