"""Says what a cluster's role is, and how far a standby has got: `millpond mirror status`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import standby
from millpond._transport.backup.standby import ClusterRole, Summary
from millpond.client import Client
from millpond.mirror._roles import EXPOSED
from millpond.wire.as_dict import AsDict
from millpond.wire.standby import STANDBY_TOPIC, Role


@dataclass(frozen=True, kw_only=True)
class MirrorNote(AsDict):
    """A timestamped notice from the mirror to operators, for example about a gap."""

    at: datetime
    text: str


@dataclass(frozen=True, kw_only=True)
class MirrorStatus(AsDict):
    """A cluster's role and, for a standby, its replication status."""

    role: Role
    other: str = ""
    """The address of a standby's source, or of a drained or retired cluster's successor."""
    moment: datetime | None = None
    """The time of the last recovery point: the standby has everything that its source acknowledged before
    then. `None` until the initial copy is complete.
    """
    age: float | None = None
    """Seconds since `moment`. `None` until the initial copy is complete."""
    silent: float | None = None
    """Seconds since the mirror last reported to the standby, or `None` if it never has."""
    problem: str = ""
    """Why the mirror was making no progress at its last report. Empty if nothing was wrong."""
    topics: int = 0
    """The number of topics in the last recovery point."""
    copied_records: int = 0
    """During a long copy, the number of records copied so far."""
    wanted_records: int = 0
    """During a long copy, the total number of records to copy."""
    gaps: int = 0
    """The number of times that the source deleted records before they were copied."""
    held_share: float = 0.0
    """The fraction of time during which the mirror delays the source's commits."""
    notes: tuple[MirrorNote, ...] = ()
    loss: str = ""
    """The ID of a data loss detected on the source, to pass to `run` as `accept_loss`. It stays set until the
    standby matches the source again.
    """
    warning: str = ""
    """Set if the mirror has stopped because the source now requires credentials and the standby does not."""


async def status(client: Client) -> MirrorStatus:
    """Return a cluster's role and, for a standby, its replication status.

    This works whether or not a mirror is running.

    Args:
        client: A client with permission to view the cluster.
    """
    role = await standby.read_role(client.connection)
    if role.role not in ("standby", "promoting"):
        return MirrorStatus(role=role.role, other=role.other_address)
    if STANDBY_TOPIC not in client.connection.view.topics:
        await catch_up(client.connection, client.connection.deadline(None))
    if STANDBY_TOPIC not in client.connection.view.topics:  # its first mirror is only just beginning
        return MirrorStatus(role=role.role, other=role.other_address)
    summary, now_ms = await standby.read_summary(client.connection)
    if summary.is_exposed and await standby.requires_credentials(client.connection):  # secured meanwhile
        summary = summary._replace(is_exposed=False)
    return status_of(role, summary, now_ms)


def status_of(role: ClusterRole, summary: Summary, now_ms: int) -> MirrorStatus:
    def seconds_since(at_ms: int) -> float | None:
        return max(0, now_ms - at_ms) / 1000 if at_ms else None

    return MirrorStatus(
        role=role.role,
        other=role.other_address,
        moment=time_of(summary.moment_ms) if summary.moment_ms else None,
        age=seconds_since(summary.moment_ms),
        silent=seconds_since(summary.written_ms),
        problem=summary.problem,
        topics=summary.topics,
        copied_records=summary.copied_records,
        wanted_records=summary.wanted_records,
        gaps=summary.gaps,
        held_share=summary.held_share,
        notes=tuple(MirrorNote(at=time_of(at_ms), text=text) for at_ms, text in summary.notes),
        loss=summary.loss,
        warning=EXPOSED if summary.is_exposed else "",
    )


def time_of(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)
