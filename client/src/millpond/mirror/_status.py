"""Says what a cluster's role is, and how far a standby has got: `millpond mirror status`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import standby
from millpond._transport.backup.standby import ClusterRole, Summary
from millpond.client import Client
from millpond.wire.as_dict import AsDict
from millpond.wire.standby import STANDBY_TOPIC, Role

EXPOSED: Final = (
    "the source requires credentials, but the standby does not: whoever reaches the standby can read all"
    " data, and promote it; set security.required in its brokers"
)


@dataclass(frozen=True, kw_only=True)
class MirrorNote(AsDict):
    """Something that a mirror wants operators to know, such as a gap."""

    at: datetime
    text: str


@dataclass(frozen=True, kw_only=True)
class MirrorStatus(AsDict):
    """A cluster's role. `other` is the address of a standby's source, or of the successor of a drained
    or retired cluster.

    A standby has all that its source had acknowledged before `moment`, which is `age` seconds ago. Both are
    None until the first copy is complete. The mirror was last heard of `silent` seconds ago, and `problem` is
    why it made no progress then. During a long copy, it has `copied_records` of `wanted_records`. `gaps`
    counts the times that the source has deleted records before they were copied. `held_share` is the share of
    the time for which the mirror holds the source's commits. `loss` is an id from when the source is found to
    have lost data, until the standby has followed it. `warning` is a text if the source requires
    credentials, and the standby does not.
    """

    role: Role
    other: str = ""
    moment: datetime | None = None
    age: float | None = None
    silent: float | None = None
    problem: str = ""
    topics: int = 0
    copied_records: int = 0
    wanted_records: int = 0
    gaps: int = 0
    held_share: float = 0.0
    notes: tuple[MirrorNote, ...] = ()
    loss: str = ""
    warning: str = ""


async def status(client: Client) -> MirrorStatus:
    """Describe a cluster's role. It needs the right to view the cluster, and no mirror has to run."""
    role = await standby.read_role(client.connection)
    if role.role not in ("standby", "promoting"):
        return MirrorStatus(role=role.role, other=role.other_address)
    if STANDBY_TOPIC not in client.connection.view.topics:
        await catch_up(client.connection, client.connection.deadline(None))
    if STANDBY_TOPIC not in client.connection.view.topics:  # its first mirror is only just beginning
        return MirrorStatus(role=role.role, other=role.other_address)
    summary, now_ms = await standby.read_summary(client.connection)
    if summary.is_exposed and await standby.own_name(client.connection) is not None:  # secured since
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
