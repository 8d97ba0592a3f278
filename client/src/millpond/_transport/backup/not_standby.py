"""Keeps a backup away from a standby, of which it would seem to be a whole copy (rule M4).

`backup/writing.py` asks before it begins.
"""

from __future__ import annotations

from millpond._transport.connection.connection import Connection
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import InvalidRequest


async def check_not_standby(connection: Connection) -> None:
    """Raise InvalidRequest if the cluster is a standby."""
    service = pb.DESCRIPTOR.services_by_name["BackupService"]
    request = pb.DescribeRoleRequest()
    found: pb.ClusterRole = await connection.call_any(
        service, "DescribeRole", request, connection.deadline(None)
    )
    if found.role in ("standby", "promoting"):
        raise InvalidRequest(
            reason="this cluster is a standby, and gets its queues, positions and scheduled messages only"
            f" when it is promoted; back up its source {found.other_address}".rstrip()
        )
