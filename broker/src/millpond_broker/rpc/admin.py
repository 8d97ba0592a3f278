"""The gRPC handlers of AdminService: topics, replicas, voters and queues.

Each converts its request, and passes it to `serving/admin_topics.py`, `admin_replicas.py`, `admin_voters.py`
or `queues/registry.py`. The caller's rights were checked before, by `rpc/gate.py`; here, listings leave out
what it may not see. `rpc/server.py` registers the service.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import fields
from typing import Any, Final

import grpc

from millpond.v1 import admin_pb2
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.rate_topics import main_topic_of
from millpond_broker.broker import Broker
from millpond_broker.core.access.disclosure import OF_SETTINGS
from millpond_broker.core.metadata.apply import MetadataImage, TopicImage
from millpond_broker.core.metadata.commands import SetBalancing
from millpond_broker.core.metadata.topic_config import TopicConfig, texts_of
from millpond_broker.core.queues.rate_topics import main_settings
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings, is_task_queue, shown_pairs
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.convert import topic_message
from millpond_broker.rpc.gate import meter, sees, sees_cluster, sees_group, visible_metadata
from millpond_broker.serving.admin_replicas import LedPartition
from millpond_broker.serving.docstrings import docstrings

CHANGE_BYTES_MAX: Final = 512 << 10
"""The limit for requests that change metadata. Each becomes one entry of the metadata log, which may be twice
as large."""
REQUEST_KEYS_MAX: Final = 5000
"""The most keys in a request about paused keys, or in its response. They take the event loop about 10 ms."""


class AdminService:
    """Serves administrative requests about topics, replicas, voters and queues."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "CreateTopic": unary(admin_pb2.CreateTopicRequest, self._create, CHANGE_BYTES_MAX),
            "CheckTopic": unary(admin_pb2.CheckTopicRequest, self._check, CHANGE_BYTES_MAX),
            "DeleteTopic": unary(admin_pb2.DeleteTopicRequest, self._delete, CHANGE_BYTES_MAX),
            "AlterTopic": unary(admin_pb2.AlterTopicRequest, self._alter, CHANGE_BYTES_MAX),
            "ListTopicSettings": unary(admin_pb2.ListTopicSettingsRequest, self._list_topic_settings),
            "GiveUpDamaged": unary(admin_pb2.GiveUpDamagedRequest, self._give_up_damaged, CHANGE_BYTES_MAX),
            "TrimTopic": unary(admin_pb2.TrimTopicRequest, self._trim, CHANGE_BYTES_MAX),
            "CompactTopic": unary(admin_pb2.CompactTopicRequest, self._compact, CHANGE_BYTES_MAX),
            "ReassignPartitions": unary(
                admin_pb2.ReassignPartitionsRequest, self._reassign, CHANGE_BYTES_MAX
            ),
            "ElectLeaders": unary(admin_pb2.ElectLeadersRequest, self._elect, CHANGE_BYTES_MAX),
            "DrainBroker": unary(admin_pb2.DrainBrokerRequest, self._drain, CHANGE_BYTES_MAX),
            "Balance": unary(admin_pb2.BalanceRequest, self._balance),
            "SetLeaving": unary(admin_pb2.SetLeavingRequest, self._set_leaving, CHANGE_BYTES_MAX),
            "ForgetBroker": unary(admin_pb2.ForgetBrokerRequest, self._forget, CHANGE_BYTES_MAX),
            "AddVoter": unary(admin_pb2.AddVoterRequest, self._add_voter, CHANGE_BYTES_MAX),
            "RemoveVoter": unary(admin_pb2.RemoveVoterRequest, self._remove_voter, CHANGE_BYTES_MAX),
            "ListQueues": unary(admin_pb2.ListQueuesRequest, self._list_queues),
            "AlterQueue": unary(admin_pb2.AlterQueueRequest, self._alter_queue, CHANGE_BYTES_MAX),
            "DeleteQueue": unary(admin_pb2.DeleteQueueRequest, self._delete_queue, CHANGE_BYTES_MAX),
            "ChangePausedKeys": unary(
                admin_pb2.ChangePausedKeysRequest, self._change_paused_keys, CHANGE_BYTES_MAX
            ),
            "ListPausedKeys": unary(
                admin_pb2.ListPausedKeysRequest, self._list_paused_keys, CHANGE_BYTES_MAX
            ),
            "SetQueueDefaults": unary(
                admin_pb2.SetQueueDefaultsRequest, self._set_queue_defaults, CHANGE_BYTES_MAX
            ),
        }

    async def _create(self, request: admin_pb2.CreateTopicRequest) -> admin_pb2.TopicResponse:
        quota = meter()
        if request.companion_of:
            self._broker.queues().priorities.check_companion(request.name, request.companion_of)
        topic, version = await self._broker.topics().create(
            request.name,
            partitions=request.partitions,
            replicas=request.replicas if request.HasField("replicas") else None,
            min_insync=request.min_insync if request.HasField("min_insync") else None,
            config=dict(request.config),
            companion_of=request.companion_of,
            admit=None if quota is None else quota.check_topics,
        )
        return self._topic_response(topic, version)

    async def _check(self, request: admin_pb2.CheckTopicRequest) -> admin_pb2.CheckTopicResponse:
        declared = request.declared
        numbers = {field.name: value for field, value in declared.ListFields() if isinstance(value, int)}
        self._broker.topics().check(declared.name, numbers, dict(declared.config), request.version)
        return admin_pb2.CheckTopicResponse()

    def _topic_response(self, topic: TopicImage, version: int) -> admin_pb2.TopicResponse:
        level = self._broker.metadata().feature_level
        return admin_pb2.TopicResponse(topic=topic_message(topic, level), version=version)

    async def _list_topic_settings(
        self, _request: admin_pb2.ListTopicSettingsRequest
    ) -> admin_pb2.ListTopicSettingsResponse:
        defaults = texts_of(TopicConfig(), self._broker.metadata().feature_level)
        _, descriptions = docstrings(TopicConfig)
        settings = [
            admin_pb2.TopicSetting(
                key=setting.name,
                default_value=defaults[setting.name],
                description=descriptions[setting.name],
                choices=setting.metadata.get("choices", ()),
            )
            for setting in fields(TopicConfig)
            if setting.name in defaults
        ]
        return admin_pb2.ListTopicSettingsResponse(settings=settings)

    async def _delete(self, request: admin_pb2.DeleteTopicRequest) -> admin_pb2.DeleteTopicResponse:
        if not request.discard_jobs:
            await self._broker.job_owners().check_deletable(request.name)
        return admin_pb2.DeleteTopicResponse(version=await self._broker.topics().delete(request.name))

    async def _alter(self, request: admin_pb2.AlterTopicRequest) -> admin_pb2.TopicResponse:
        quota = meter()
        key_hash = TopicConfig().key_hash if "key_hash" in request.unset else request.set.get("key_hash")
        in_order: dict[bytes, bool] = {}
        if request.HasField("partitions") or key_hash in KEY_HASHES:
            in_order = await self._broker.queues().growth.check(
                request.name, request.partitions, key_hash, reorders_keys=request.reorder_keys
            )
        topic, version = await self._broker.topics().alter(
            request.name,
            partitions=request.partitions if request.HasField("partitions") else None,
            in_order=in_order,
            set_config=dict(request.set),
            unset=tuple(request.unset),
            admit=None if quota is None else quota.check_topics,
            min_insync=request.min_insync if request.HasField("min_insync") else None,
            replicas=request.replicas if request.HasField("replicas") else None,
        )
        return self._topic_response(topic, version)

    async def _trim(self, request: admin_pb2.TrimTopicRequest) -> admin_pb2.TrimTopicResponse:
        before = {item.partition: item.before_offset for item in request.partitions}
        log_starts = await self._broker.topics().trim(request.topic_id, before)
        return admin_pb2.TrimTopicResponse(log_starts=log_starts)

    async def _give_up_damaged(
        self, request: admin_pb2.GiveUpDamagedRequest
    ) -> admin_pb2.GiveUpDamagedResponse:
        lost = await self._broker.topics().give_up_damaged(request.topic_id, request.partition)
        return admin_pb2.GiveUpDamagedResponse(lost={part.start: part.end for part in lost})

    async def _compact(self, request: admin_pb2.CompactTopicRequest) -> admin_pb2.CompactTopicResponse:
        results = await self._broker.topics().compact(
            request.topic_id, tuple(request.partitions), request.stable_ends, is_dry=request.dry_run
        )
        return admin_pb2.CompactTopicResponse(
            partitions=[
                admin_pb2.CompactedPartition(
                    partition=number,
                    size_bytes=result.size_bytes,
                    removed_bytes=max(0, result.removed_bytes),
                    removed_records=result.records_removed,
                    stable_end=stable_end,
                )
                for number, (result, stable_end) in results.items()
            ]
        )

    async def _reassign(self, request: admin_pb2.ReassignPartitionsRequest) -> admin_pb2.TopicResponse:
        replicas = {item.partition: tuple(item.replicas) for item in request.partitions}
        if len(replicas) != len(request.partitions):
            raise InvalidRequest(reason="a partition is given twice")
        topic, version = await self._broker.topics().replicas.reassign(
            request.name, replicas, request.throttle
        )
        return self._topic_response(topic, version)

    async def _elect(self, request: admin_pb2.ElectLeadersRequest) -> admin_pb2.ElectLeadersResponse:
        elected, version = await self._broker.topics().replicas.elect(
            request.name, tuple(request.partitions), unclean=request.unclean
        )
        return admin_pb2.ElectLeadersResponse(elected=_led_partition_messages(elected), version=version)

    async def _drain(self, request: admin_pb2.DrainBrokerRequest) -> admin_pb2.DrainBrokerResponse:
        moved, remaining, version = await self._broker.topics().replicas.drain(request.broker_id)
        return admin_pb2.DrainBrokerResponse(
            moved=_led_partition_messages(moved),
            remaining=_led_partition_messages(remaining),
            version=version,
        )

    async def _balance(self, request: admin_pb2.BalanceRequest) -> admin_pb2.BalanceResponse:
        given = {field.name: value for field, value in request.ListFields()}
        change = SetBalancing(given.get("on"), given.get("replace_after_ms"), given.get("throttle"))
        image = await self._broker.topics().replicas.balance(change)
        balancing = image.balancing
        return admin_pb2.BalanceResponse(
            on=balancing.is_on,
            replace_after_ms=balancing.replace_after_ms,
            throttle=balancing.rate,
            status=balancing.status,
            version=image.version,
        )

    async def _set_leaving(self, request: admin_pb2.SetLeavingRequest) -> admin_pb2.BrokersResponse:
        version = await self._broker.topics().replicas.set_leaving(request.broker_ids)
        return admin_pb2.BrokersResponse(version=version)

    async def _forget(self, request: admin_pb2.ForgetBrokerRequest) -> admin_pb2.BrokersResponse:
        replicas = self._broker.topics().replicas
        version = await replicas.forget(request.broker_id, loses_records=request.lose_records)
        return admin_pb2.BrokersResponse(version=version)

    async def _add_voter(self, request: admin_pb2.AddVoterRequest) -> admin_pb2.VotersResponse:
        return _voters_response(await self._broker.voters().add(request.broker_id))

    async def _remove_voter(self, request: admin_pb2.RemoveVoterRequest) -> admin_pb2.VotersResponse:
        return _voters_response(await self._broker.voters().remove(request.broker_id))

    async def _list_queues(self, _request: admin_pb2.ListQueuesRequest) -> admin_pb2.ListQueuesResponse:
        image = visible_metadata(self._broker.metadata())
        return admin_pb2.ListQueuesResponse(
            queues=[
                _queue_message(self._broker.metadata(), topic, group)
                for topic in sorted(image.topics.values(), key=lambda topic: topic.name)
                for group in topic.queues
                if sees_group(group)
            ],
            defaults=[
                admin_pb2.QueueDefaults(pattern=pattern, settings=_shown_settings(settings))
                for pattern, settings in image.queue_defaults.items()
                if sees_cluster()
            ],
            version=image.version,
        )

    async def _alter_queue(self, request: admin_pb2.AlterQueueRequest) -> admin_pb2.QueueResponse:
        _check_order(self._broker.metadata(), request)
        # An order that nobody has chosen must not keep a new queue from its messages.
        if "order" in request.set and "order" not in request.fallbacks:
            await self._broker.queues().priorities.check_order(
                request.topic, request.group, request.set["order"]
            )
        topic, version = await self._broker.queues().registry.alter(
            request.topic,
            request.group,
            dict(request.set),
            tuple(request.unset),
            may_create=request.may_create,
            fallbacks=tuple(request.fallbacks),
        )
        queue = _queue_message(self._broker.metadata(), topic, request.group)
        return admin_pb2.QueueResponse(queue=queue, version=version)

    async def _delete_queue(self, request: admin_pb2.DeleteQueueRequest) -> admin_pb2.QueuesChanged:
        version = await self._broker.queues().registry.delete(request.topic, request.group)
        return admin_pb2.QueuesChanged(version=version)

    async def _change_paused_keys(
        self, request: admin_pb2.ChangePausedKeysRequest
    ) -> admin_pb2.QueuesChanged:
        if len(request.keys) > REQUEST_KEYS_MAX:
            raise InvalidRequest(reason=f"a request may have {REQUEST_KEYS_MAX} keys")
        version = await self._broker.queues().registry.change_paused_keys(
            request.topic, request.group, request.keys, pause=request.pause
        )
        return admin_pb2.QueuesChanged(version=version)

    async def _list_paused_keys(
        self, request: admin_pb2.ListPausedKeysRequest
    ) -> admin_pb2.ListPausedKeysResponse:
        if len(request.keys) > REQUEST_KEYS_MAX or not 1 <= request.limit <= REQUEST_KEYS_MAX:
            raise InvalidRequest(
                reason=f"a request may have {REQUEST_KEYS_MAX} keys, and needs a limit up to that"
            )
        paused = self._broker.queues().registry.paused_keys(request.topic, request.group)
        keys = filter(paused.has, set(request.keys)) if request.keys else paused.all_keys()
        if request.HasField("after"):
            keys = filter(request.after.__lt__, keys)
        return admin_pb2.ListPausedKeysResponse(
            keys=heapq.nsmallest(request.limit, keys), version=self._broker.metadata().version
        )

    async def _set_queue_defaults(
        self, request: admin_pb2.SetQueueDefaultsRequest
    ) -> admin_pb2.QueuesChanged:
        defaults = request.defaults
        version = await self._broker.queues().registry.set_defaults(defaults.pattern, dict(defaults.settings))
        return admin_pb2.QueuesChanged(version=version)


def _check_order(image: MetadataImage, request: admin_pb2.AlterQueueRequest) -> None:
    """Reject an order for a queue of tasks. A standby and a restore copy what their source has stored."""
    topic = image.topics.get(image.topic_ids.get(request.topic, b""))
    if topic is None or not is_task_queue(request.topic, request.group):
        return
    if topic.config.restoring or not image.role.is_primary:
        return
    if "depth_per_key" in request.set:
        raise InvalidConfig(
            key="depth_per_key", reason="does not apply to a task queue, whose keys are job IDs"
        )
    if request.set.get("on_dead") == "pause":
        raise InvalidConfig(
            key="on_dead", reason='does not apply to a task queue; give the task on_failed="pause"'
        )
    if request.set.get("order", "none") != "none":
        reason = 'does not order the jobs of a task queue; give the task an order, such as order="{customer}"'
        raise InvalidConfig(key="order", reason=reason)


def _queue_message(image: MetadataImage, topic: TopicImage, group: str) -> admin_pb2.Queue:
    stored = topic.queues.get(group, DEFAULTS)  # the queue may have been deleted again
    shown = _shown_settings(stored, topic.name, group)
    if (source := main_settings(image, topic, group)) is not None:
        # A copied secret is shown only to callers who may see it in the main topic.
        main = main_topic_of(group)
        hidden = set(shown_pairs(source)) - _shown_settings(source, main, main).items()
        shown = dict(pair for pair in shown.items() if pair not in hidden)
    return admin_pb2.Queue(topic=topic.name, group=group, settings=shown, paused_keys=len(stored.paused_keys))


def _shown_settings(
    settings: QueueSettings, topic: str | None = None, group: str | None = None
) -> dict[str, str]:
    """Return what the caller may see of a queue's settings, or of the defaults for new queues."""
    return {
        key: text
        for key, text in shown_pairs(settings)
        if key not in OF_SETTINGS or sees(OF_SETTINGS[key], topic, group)
    }


def _voters_response(image: MetadataImage) -> admin_pb2.VotersResponse:
    return admin_pb2.VotersResponse(voters=image.voters, version=image.version)


def _led_partition_messages(partitions: Sequence[LedPartition]) -> list[admin_pb2.LedPartition]:
    return [
        admin_pb2.LedPartition(topic=item.topic, partition=item.partition, leader=item.leader or 0)
        for item in partitions
    ]
