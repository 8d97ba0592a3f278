"""The gRPC handlers of ErasureService. `erasures/` serves the calls, and `rpc/server.py` registers it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any, Final

import grpc

from millpond.v1 import erasures_pb2 as pb
from millpond.wire.erasures import KEYS_MAX, NO_END
from millpond.wire.errors import BrokerNotReady, InvalidRequest
from millpond_broker.broker import Broker
from millpond_broker.core.cluster.internal_topics import QUEUES, SCHEDULED
from millpond_broker.core.metadata.commands import BeginErasure, ErasedEnds
from millpond_broker.core.metadata.image import Erasure
from millpond_broker.erasures.preparing import erasable_topic, groups_of
from millpond_broker.rpc.admin import CHANGE_BYTES_MAX
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.gate import gate
from millpond_broker.schedules.erasing import cancel_keys

REMAINING_MAX: Final = 1000
"""The most lines about a broker's remaining work in one response."""


class ErasureService:
    """Prepares, begins and lists erasures."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Count": unary(pb.ErasedKeys, self._count, CHANGE_BYTES_MAX),
            "CancelScheduled": unary(pb.EraseScheduledRequest, self._cancel_scheduled, CHANGE_BYTES_MAX),
            "Prepare": unary(pb.ErasedKeys, self._prepare, CHANGE_BYTES_MAX),
            "ForgetReasons": unary(pb.ForgetReasonsRequest, self._forget_reasons, CHANGE_BYTES_MAX),
            "Begin": unary(pb.BeginErasureRequest, self._begin, CHANGE_BYTES_MAX),
            "List": unary(pb.ListErasuresRequest, self._list, CHANGE_BYTES_MAX),
        }

    def _checked_keys(self, keys: Iterable[bytes]) -> dict[bytes, None]:
        distinct = dict.fromkeys(keys)
        if not 1 <= len(distinct) <= KEYS_MAX:
            raise InvalidRequest(reason=f"a request needs 1 to {KEYS_MAX} keys")
        return distinct

    async def _count(self, request: pb.ErasedKeys) -> pb.ErasedCount:
        keys = self._checked_keys(request.keys)
        counts = await self._broker.before_erasures().count(request.topic_id, request.partition, keys)
        return pb.ErasedCount(count=counts.total(), by_key=_by_index(request.keys, counts))

    async def _cancel_scheduled(self, request: pb.EraseScheduledRequest) -> pb.ErasedCount:
        keys = self._checked_keys(request.keys)
        log = await self._broker.schedules().log_at(request.partition)
        counts = await cancel_keys(log, set(request.topic_ids), keys, is_dry=request.dry_run)
        return pb.ErasedCount(count=counts.total(), by_key=_by_index(request.keys, counts))

    async def _prepare(self, request: pb.ErasedKeys) -> pb.PreparedErasure:
        keys = self._checked_keys(request.keys)
        prepared = await self._broker.before_erasures().prepare(request.topic_id, request.partition, keys)
        return pb.PreparedErasure(**prepared._asdict())

    async def _forget_reasons(self, request: pb.ForgetReasonsRequest) -> pb.ForgetReasonsResponse:
        await self._broker.before_erasures().forget_reasons(
            request.topic_id, request.partition, set(request.kept)
        )
        return pb.ForgetReasonsResponse()

    async def _begin(self, request: pb.BeginErasureRequest) -> pb.BeginErasureResponse:
        image = self._broker.metadata()
        for named in request.topics:
            topic = erasable_topic(image, named.topic_id)
            needs_leaders = topic.config.cleanup_policy != "delete" or groups_of(image, topic)
            if needs_leaders and NO_END in named.ends and not image.role.is_standby:
                name = f"{topic.name}-{list(named.ends).index(NO_END)}"
                raise InvalidRequest(reason=f"{name} has no leader; start its brokers, and erase again")
        call_gate = gate()
        command = BeginErasure(
            tuple(ErasedEnds(named.topic_id, tuple(named.ends)) for named in request.topics),
            request.salt,
            request.digests,
            internal_ids=(QUEUES.topic_id, SCHEDULED.topic_id),
            principal="" if call_gate is None else call_gate.caller.name,
            staged_ends=tuple(request.staged_ends),
        )
        return pb.BeginErasureResponse(number=await self._broker.eraser().begin(command))

    async def _list(self, request: pb.ListErasuresRequest) -> pb.ListErasuresResponse:
        image = self._broker.metadata()
        if image.version < request.first:
            raise BrokerNotReady(reason="its metadata is behind the client's")
        of_topic = [it for it in image.erasures if request.topic_id in (it.logs[0].topic_id, b"")]
        erasures = [it for it in of_topic if it.number >= request.first]
        remaining = dict.fromkeys(line for it in erasures for line in self._broker.eraser().remaining(it))
        counts = (
            self._broker.eraser().counts.since(request.topic_id, request.first) if request.counted else {}
        )
        return pb.ListErasuresResponse(
            counts=[
                pb.CountedLog(topic_id=topic_id, partition=number, by_key=_by_index(request.counted, of_log))
                for (topic_id, number), of_log in counts.items()
            ],
            erasures=[_listed(it, with_keys=request.with_keys) for it in erasures],
            remaining=list(remaining)[:REMAINING_MAX],
            last=0 if request.topic_id else image.last_erasure,
        )


def _by_index(keys: Iterable[bytes], counts: Mapping[Any, int]) -> dict[int, int]:
    return {index: counts[key] for index, key in enumerate(keys) if key in counts}


def _listed(erasure: Erasure, *, with_keys: bool) -> pb.ListedErasure:
    begun = None
    if with_keys:
        by_topic = {key: list(logs) for key, logs in groupby(erasure.logs, lambda log: log.topic_id)}
        topics = [
            pb.ErasedTopic(
                topic_id=key, ends=[log.end for log in logs], leader_epochs=[log.leader_epoch for log in logs]
            )
            for key, logs in by_topic.items()
        ]
        begun = pb.BeginErasureRequest(topics=topics, salt=erasure.salt, digests=erasure.digests)
    return pb.ListedErasure(
        number=erasure.number,
        previous=erasure.previous,
        begun=begun,
        waiting=erasure.waiting,
        records=sum(erasure.records),
        rewritten_bytes=erasure.rewritten_bytes,
        set_aside=erasure.set_aside,
    )
