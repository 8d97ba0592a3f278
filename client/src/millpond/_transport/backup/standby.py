"""Broker calls for a cluster's role, and for what a mirror stages in a standby (rules M1 and M2)."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from google.protobuf.descriptor import ServiceDescriptor

from millpond._core.backup.snapshot import Piece
from millpond._transport.admin.access import ACCESS
from millpond._transport.admin.rights import RIGHTS
from millpond._transport.backup.calls import BACKUP, ask_leader
from millpond._transport.backup.restoring import Bounds, restore_records
from millpond._transport.connection.connection import Connection
from millpond.v1 import access_pb2, rights_pb2
from millpond.v1 import backup_pb2 as pb
from millpond.wire.errors import InvalidRequest
from millpond.wire.records.record import TopicPartition
from millpond.wire.standby import HEADS_PARTITION, STANDBY_TOPIC, Role


class ClusterRole(NamedTuple):
    """A cluster's role, as `ClusterRole` in `backup.proto` describes it."""

    role: Role
    since: int
    other_id: bytes
    other_address: str
    cluster_id: bytes


class Summary(NamedTuple):
    """What a mirror says about its standby, as `StandbySummary` in `backup.proto` describes it."""

    moment_ms: int = 0
    written_ms: int = 0
    problem: str = ""
    notes: tuple[tuple[int, str], ...] = ()
    gaps: int = 0
    topics: int = 0
    copied_records: int = 0
    wanted_records: int = 0
    held_share: float = 0.0
    loss: str = ""
    is_exposed: bool = False

    def __bytes__(self) -> bytes:
        notes = [pb.StandbyNote(at_ms=at_ms, text=text) for at_ms, text in self.notes]
        values: dict[str, Any] = self._asdict() | {"notes": notes}
        return pb.StandbySummary(**values).SerializeToString()


# --- roles ----------------------------------------------------------------------------------------------


async def read_role(connection: Connection) -> ClusterRole:
    """Return a cluster's role."""
    found = await connection.call_any(
        BACKUP,
        "DescribeRole",
        pb.DescribeRoleRequest(),
        connection.deadline(None),
        accept=lambda answer: answer.version >= connection.view.version,
    )
    return _role_of(found)


def new_request_id() -> int:
    return 1 + random.getrandbits(63)


async def set_role(
    connection: Connection, current: ClusterRole, *, request_id: int = 0, **changes: Any
) -> ClusterRole:
    """Set a cluster's role to `current` with these changes, and let the connection act for it from now on.

    Raises MirrorFenced if the role was set since it was read, unless by a call with this `request_id`.
    """
    wanted = current._replace(**changes)
    request = pb.SetRoleRequest(
        role=wanted.role,
        replaces=current.since,
        other_cluster_id=wanted.other_id,
        other_address=wanted.other_address,
        request_id=request_id or new_request_id(),
    )
    found = await connection.call_any(BACKUP, "SetRole", request, connection.deadline(None))
    connection.role_since = found.since
    await connection.newer_than(found.version - 1, connection.deadline(None))
    return _role_of(found)


def _role_of(found: pb.ClusterRole) -> ClusterRole:
    role = cast("Role", found.role)
    return ClusterRole(role, found.since, found.other_cluster_id, found.other_address, found.cluster_id)


# --- what is staged -------------------------------------------------------------------------------------


async def read_staged(connection: Connection, partition: int, offset: int | None) -> bytes | None:
    """Return the value of a record in `__standby`. Without an offset: of the last, if there is one."""
    request = pb.ReadStagedRequest(partition=partition, offset=offset)
    found: pb.StagedRecord = await ask_leader(
        connection, TopicPartition(STANDBY_TOPIC, partition), "ReadStaged", request
    )
    return found.value if found.HasField("value") else None


async def read_summary(connection: Connection) -> tuple[Summary, int]:
    """Return what the mirror has last said about a standby, and the standby's time."""
    key = TopicPartition(STANDBY_TOPIC, HEADS_PARTITION)
    found: pb.StandbySummary = await ask_leader(
        connection, key, "DescribeStandby", pb.DescribeStandbyRequest()
    )
    values = {name: getattr(found, name) for name in Summary._fields}
    values["notes"] = tuple((note.at_ms, note.text) for note in found.notes)
    return Summary(**values), found.now_ms


async def append_staged(
    connection: Connection, key: TopicPartition, log_end: int, piece: Piece, *, offset: int, end: int
) -> Bounds:
    """Have a leader append batches of a piece in the staged record at `offset`, none of them beyond `end`."""
    staged = pb.StagedBatches(offset=offset, at=piece.at, size=piece.size, crc=piece.crc, end=end)
    return await restore_records(connection, key, log_end=log_end, staged=staged)


async def trim(connection: Connection, key: TopicPartition, before: int) -> Bounds:
    """Delete the records before an offset. With 0, this only returns the log's bounds."""
    return await restore_records(connection, key, log_end=-1, trim_before=before)


# --- rights ---------------------------------------------------------------------------------------------


async def own_name(connection: Connection) -> str | None:
    """Return the caller's principal, or None if the cluster checks no rights."""
    return next(iter(await own_subjects(connection)), None)


async def own_subjects(connection: Connection) -> list[str]:
    """Return the caller's principal and then its groups, or nothing if the cluster checks no rights."""
    found = await _identify(connection)
    return [found.name, *found.groups] if found.secured else []


async def requires_credentials(connection: Connection) -> bool:
    """Whether a cluster admits only callers with a token, a password or a certificate."""
    found = await _identify(connection)
    return found.secured or found.requires_certificate


async def _identify(connection: Connection) -> access_pb2.IdentifyResponse:
    request = access_pb2.IdentifyRequest()
    found: access_pb2.IdentifyResponse = await connection.call_any(
        ACCESS, "Identify", request, connection.deadline(None)
    )
    return found


async def administers(connection: Connection, principal: str) -> bool:
    request = rights_pb2.TestAccessRequest(principal=principal, operation="administer", kind="cluster")
    return bool((await connection.call_any(RIGHTS, "TestAccess", request, connection.deadline(None))).allowed)


async def withdraw(connection: Connection, kind: str, stored: Mapping[str, Any]) -> str:
    """Undo a request of a backup that grants access. Returns "", or why that was refused."""
    call: tuple[ServiceDescriptor, str, Any]
    if kind == "tokens":
        call = ACCESS, "RevokeToken", access_pb2.RevokeTokenRequest(id=stored["request"]["id"])
    elif kind == "users":
        call = ACCESS, "DeleteUser", access_pb2.DeleteUserRequest(name=stored["name"])
    elif kind == "issuers":
        call = ACCESS, "RemoveIssuer", access_pb2.RemoveIssuerRequest(name=stored["name"])
    elif kind == "rules":
        call = RIGHTS, "ChangeRules", rights_pb2.ChangeRulesRequest(removed=[stored])
    elif kind == "members":
        call = (
            RIGHTS,
            "ChangeMembers",
            rights_pb2.ChangeMembersRequest(party=stored["party"], removed=stored["added"]),
        )
    else:
        call = (
            RIGHTS,
            "ChangeQuota",
            rights_pb2.ChangeQuotaRequest(subject=stored["subject"], unset=stored["set"]),
        )
    service, method, request = call
    try:
        response = await connection.call_any(service, method, request, connection.deadline(None))
    except InvalidRequest as error:
        return str(error)
    await connection.newer_than(response.version - 1, connection.deadline(None))
    return ""
