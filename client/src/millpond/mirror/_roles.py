"""Decides which cluster may become a standby, and has the commands that only change a role (rule M1).

A mirror that is started again must never destroy anything. So it takes only an empty cluster, its own
standby, or the cluster that was drained into its source. Any other needs `reset` first. A refusal advises
that only for a cluster that is not known to have the latest data.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from millpond._core.mirror.head import Head
from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import standby
from millpond._transport.backup.calls import read_metadata
from millpond._transport.backup.standby import ClusterRole
from millpond._transport.connection.connection import Connection
from millpond.client import Client
from millpond.mirror._losses import LOST_DATA
from millpond.mirror._staging import Staging
from millpond.mirror._topics import Topics
from millpond.wire.errors import InvalidRequest, MillpondError, MirrorFenced, UnsupportedFormat
from millpond.wire.standby import Role

_HOW_TO_RESET: Final = (
    "back it up; `millpond mirror reset` then deletes all that it has, and makes it a standby"
)
_HOW_TO_PROMOTE: Final = "if that one is lost, open the standby with `millpond mirror promote`"
EXPOSED: Final = (
    "the source requires credentials, but the standby does not: whoever reaches the standby can read all"
    " data, and promote it; set security.required in its brokers"
)
_OTHER_SOURCE: Final = (
    f"the source has become another cluster; the standby keeps the data of the old one; {_HOW_TO_PROMOTE}"
)


def is_final(error: MillpondError) -> bool:
    """Whether a mirror has to end with this error, because trying again cannot help."""
    if isinstance(error, InvalidRequest):
        return error.reason in (_OTHER_SOURCE, EXPOSED) or error.reason.startswith(LOST_DATA)
    return isinstance(error, MirrorFenced | UnsupportedFormat)


def first_error(errors: BaseExceptionGroup[MillpondError]) -> MillpondError:
    """Return the error that says most among those of work that ran side by side."""
    found = [
        first_error(each) if isinstance(each, BaseExceptionGroup) else each for each in errors.exceptions
    ]
    return next((error for error in found if is_final(error)), found[0])


def check_source(head: Head, cluster_id: bytes) -> None:
    """Raise InvalidRequest unless this is the cluster that a standby copies."""
    if cluster_id.hex() != head.source:
        raise InvalidRequest(reason=_OTHER_SOURCE)


async def check_source_role(source: Connection) -> None:
    """Raise InvalidRequest unless a source has moments that are worth having. A standby has no queues,
    positions or scheduled messages, and a retired cluster would let its standby seem current.
    """
    role = await standby.read_role(source)
    if role.role not in ("primary", "draining", "closed"):
        raise InvalidRequest(reason=f"the source is {role.role} now; the standby keeps what it has")


async def is_exposed(source: Connection, target: Connection) -> bool:
    """Whether the standby `target` gives everybody the data for which its source requires credentials."""
    return await standby.requires_credentials(source) and not await standby.requires_credentials(target)


@contextmanager
def acting(*clients: Client) -> Iterator[None]:
    """Surround the setting of roles. Afterwards these clients are ordinary ones again."""
    try:
        yield
    finally:
        for client in clients:
            client.connection.role_since = None


async def checked_pair(source: Connection, target: Connection) -> tuple[ClusterRole, ClusterRole]:
    """Return the roles of two clusters if a mirror may begin between them. Raises InvalidRequest."""
    await read_metadata(source, source.deadline(None))  # a lack of rights shows now, before anything changes
    stored = await read_metadata(target, target.deadline(None))
    source_role = await standby.read_role(source)
    role = await standby.read_role(target)
    if source_role.cluster_id == role.cluster_id:
        raise InvalidRequest(reason="the source and the standby are the same cluster")
    if source_role.role != "primary":
        raise InvalidRequest(reason=f"the source is {source_role.role}, and only a primary can be mirrored")
    if await is_exposed(source, target):
        raise InvalidRequest(reason=EXPOSED)

    knows_source = role.other_id == source_role.cluster_id
    if role.role == "standby" and (knows_source or not role.other_id):
        return source_role, role
    if role.role == "retired" and knows_source:
        return source_role, role
    if role.role == "promoting":
        raise InvalidRequest(reason="this standby is being promoted; `millpond mirror promote` finishes that")
    if role.role == "standby":
        why = f"is the standby of another cluster, which was at {role.other_address}"
        summary, _ = await standby.read_summary(target)
        advice = _HOW_TO_PROMOTE if summary.moment_ms else _HOW_TO_RESET
    elif role.role != "primary":
        why = f"is {role.role}"
        advice = _HOW_TO_RESET
    elif knows_source:
        raise _replaced_source(source, target, is_mutual=source_role.other_id == role.cluster_id)
    elif not stored.topics:
        return source_role, role
    elif source_role.other_id == role.cluster_id:
        why = "was replaced by this source, and may have data of its own"
        advice = f"close it with `millpond mirror retire`, and {_HOW_TO_RESET}"
    elif role.other_id:
        why = f"was promoted, and has replaced the cluster that was at {role.other_address}"
        advice = "it may have the only copy of the data, so leave this mirror off"
    else:
        why = f"has topics, such as {min(stored.topics)}"
        advice = f"are the addresses swapped? Only if nothing uses {target.bootstrap}, {_HOW_TO_RESET}"
    raise InvalidRequest(reason=f"the cluster that is to be the standby {why}; {advice}")


def _replaced_source(source: Connection, target: Connection, *, is_mutual: bool) -> InvalidRequest:
    """Refuse a mirror to a primary that was promoted in place of this source."""
    if is_mutual:  # roles have no times, so neither is known to be the later one
        return InvalidRequest(
            reason=f"each of {source.bootstrap} and {target.bootstrap} has once replaced the other, and both"
            " take writes; close the one that was replaced last with `millpond mirror retire`"
        )
    return InvalidRequest(
        reason=f"the source was replaced: {target.bootstrap} was promoted in its place. Leave this mirror"
        f" off, and close the source: millpond mirror retire -b {source.bootstrap}"
        f" --successor {target.bootstrap}"
    )


async def fence_mirror(connection: Connection, role: ClusterRole, wanted: Role) -> ClusterRole:
    """Set the role of a standby. A mirror whose source is away sets it again and again meanwhile."""
    deadline = connection.deadline(None)
    while True:
        try:
            return await standby.set_role(connection, role, role=wanted)
        except MirrorFenced:
            await catch_up(connection, deadline)
            current = await standby.read_role(connection)
            is_same_standby = (current.role, current.other_id) == ("standby", role.other_id)
            if not is_same_standby or deadline.expired(connection.loop.time()):
                raise
            role = current


async def begin_empty(connection: Connection, staging: Staging, source: str) -> None:
    """Make a standby one that has nothing of `source` yet. The head goes first, so that no moment stays
    complete without its topics.
    """
    staging.head = Head(source=source)
    await staging.save()
    await Topics(connection, staging).keep_only(())


async def reset(client: Client) -> None:
    """Delete all of a cluster's topics, and make it a standby for any source.

    Use this on a cluster that was replaced by its standby without a drain. It may have records that exist
    nowhere else, so back it up first. A running mirror is fenced.

    Args:
        client: A client of the cluster to erase.
    """
    connection = client.connection
    with acting(client):
        role = await standby.read_role(connection)
        await standby.set_role(connection, role, role="standby", other_id=b"", other_address="")
        await catch_up(connection, connection.deadline(None))
        staging = Staging(connection)
        await staging.load()
        await begin_empty(connection, staging, "")


async def retire(client: Client, *, successor: str = "") -> None:
    """Make a cluster read-only after its standby has replaced it.

    The cluster keeps its data, and can still be read and backed up. Its workers and group members stop, and
    writes raise `ClusterReadOnly`. To make it a standby afterwards, call `reset`, which deletes its topics.

    Args:
        client: A client of the cluster to retire.
        successor: The address of the cluster that replaced it. `ClusterReadOnly` errors include it.

    Raises:
        InvalidRequest: The cluster is a standby.
    """
    connection = client.connection
    role = await standby.read_role(connection)
    if role.role in ("standby", "promoting"):
        raise InvalidRequest(reason="this cluster is a standby, and takes no writes anyway")
    if role.role != "retired":
        # Only a drain names the successor's id, which lets a mirror overwrite this cluster.
        role = role._replace(other_id=b"", other_address="")
    with acting(client):
        await standby.set_role(
            connection, role, role="retired", other_address=successor or role.other_address
        )


async def reopen(client: Client, *, force: bool = False) -> None:
    """Return a cluster to normal operation after an interrupted drain.

    Args:
        client: A client of the cluster to reopen.
        force: Reopen the cluster even if it is retired. Its successor may be accepting writes too.

    Raises:
        InvalidRequest: The cluster is a standby, or it is retired and `force` is false.
    """
    connection = client.connection
    role = await standby.read_role(connection)
    if role.role in ("standby", "promoting"):
        raise InvalidRequest(reason="this cluster is a standby; `millpond mirror promote` opens it")
    if role.role == "retired" and not force:
        reason = (
            f"this cluster is retired, and {role.other_address or 'its successor'} may take writes by now"
        )
        raise InvalidRequest(reason=f"{reason}; if you are sure that it does not, use --force")
    if role.role != "primary":
        with acting(client):
            await standby.set_role(connection, role, role="primary", other_id=b"", other_address="")
