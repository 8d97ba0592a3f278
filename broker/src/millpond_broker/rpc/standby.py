"""The gRPC handlers of BackupService that concern a cluster's role and a standby (rules M1 and M2).

The SDK's `mirror/` is their client. `rpc/backup.py` adds them to its own.
"""

from __future__ import annotations

from typing import Any

import grpc

from millpond.v1 import backup_pb2 as pb
from millpond.wire.standby import HEADS_PARTITION, RECORDS_PARTITION
from millpond_broker.broker import Broker
from millpond_broker.core.metadata.commands import SetRole
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.replication.partition import Bounds
from millpond_broker.rpc.calls import unary
from millpond_broker.standby.staging import StagedBatches, read_last
from millpond_broker.standby.summary import decode_summary


class StandbyService:
    """Tells and sets the cluster's role, and reads what a mirror has staged."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "DescribeRole": unary(pb.DescribeRoleRequest, self._describe_role),
            "SetRole": unary(pb.SetRoleRequest, self._set_role),
            "ReadStaged": unary(pb.ReadStagedRequest, self._read_staged),
            "DescribeStandby": unary(pb.DescribeStandbyRequest, self._describe_standby),
        }

    async def _describe_role(self, _request: pb.DescribeRoleRequest) -> pb.ClusterRole:
        return _role_message(self._broker.metadata())

    async def _set_role(self, request: pb.SetRoleRequest) -> pb.ClusterRole:
        command = SetRole(
            request.role,
            request.replaces,
            request.other_cluster_id,
            request.other_address,
            request.request_id,
        )
        return _role_message(await self._broker.roles().set(command))

    async def _read_staged(self, request: pb.ReadStagedRequest) -> pb.StagedRecord:
        offset = request.offset if request.HasField("offset") else None
        record = await self._broker.staging().read(request.partition, offset)
        return pb.StagedRecord(value=None if record is None else record.value)

    async def _describe_standby(self, _request: pb.DescribeStandbyRequest) -> pb.StandbySummary:
        head = await read_last(self._broker.staging().partition(HEADS_PARTITION))
        summary = decode_summary(head)
        summary.now_ms = self._broker.now_ms()
        return summary

    def check_space(self, request: pb.RestoreRecordsRequest) -> None:
        """Raise StorageFull if a mirror's new records would take the disk's reserve (rule 73). The reserve is
        for heads, for applying what is staged, and for a promotion.
        """
        role = self._broker.metadata().role
        is_head_or_state = request.topic_id == role.staging_id and request.partition != RECORDS_PARTITION
        if role.name != "standby" or is_head_or_state or not request.batches:
            return
        partition = self._broker.queues().restoring.find_partition(request.topic_id, request.partition)
        partition.check_space(len(request.batches), "new work")

    async def append_staged(self, request: pb.RestoreRecordsRequest) -> Bounds:
        """Serve a `RestoreRecords` that names staged batches."""
        restoring = self._broker.queues().restoring
        key = request.topic_id, request.partition
        if restoring.find_partition(*key).bounds().log_end != request.log_end:
            return await restoring.append_parts(*key, request.log_end, ())
        named = request.staged
        staged = StagedBatches(named.offset, named.at, named.size, named.crc, named.end)
        parts = await self._broker.staging().parts(staged, request.log_end)
        return await restoring.append_parts(*key, request.log_end, parts)


def _role_message(image: MetadataImage) -> pb.ClusterRole:
    role = image.role
    return pb.ClusterRole(
        role=role.name,
        since=role.since,
        other_cluster_id=role.other_cluster_id,
        other_address=role.other_address,
        request_id=role.request_id,
        cluster_id=image.cluster_id or b"",
        version=image.version,
    )
