"""The health problems of a broker: their kinds in order of urgency, and their texts.

The broker's log, `/readyz`, the metrics and `millpond cluster status` all show the result of `summary`, so
that they agree. `replication.health_monitor` collects the symptoms. The API, the metrics and the log call a
health problem a "trouble".
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

NAMED_MAX: Final = 3
"""How many partitions a problem's description lists by name; the rest are only counted."""


class HealthProblemKind(enum.StrEnum):
    """The kinds of health problems, the most urgent first. The values are labels of metrics: new ones may be
    added, but none renamed.
    """

    DISK_FULL = "disk_full"
    DISK_RESERVE = "disk_reserve"
    OPEN_FILES = "open_files"
    DISK_HANGS = "disk_hangs"
    LOG_FAILED = "log_failed"
    LOG_DAMAGED = "log_damaged"
    RECORDS_LOST = "records_lost"
    RECORDS_SET_ASIDE = "records_set_aside"
    ELECTION_IN_DOUBT = "election_in_doubt"
    DISK_SLOW = "disk_slow"
    CLOCK = "clock"
    PEER_UNREACHABLE = "peer_unreachable"
    TOO_FEW_IN_SYNC = "too_few_in_sync"
    ADDRESS_UNREACHABLE = "address_unreachable"
    CERTIFICATE = "certificate"
    DUPLICATE_BROKER = "duplicate_broker"
    OVERLOADED = "overloaded"
    LOSING_GROUND = "losing_ground"
    DISK_LOW = "disk_low"
    QUEUE_UNATTENDED = "queue_unattended"
    DEAD_LETTERS_EXPIRE = "dead_letters_expire"
    GROUP_UNATTENDED = "group_unattended"
    SPLIT_KEYS = "split_keys"
    TOKEN_EXPIRES = "token_expires"  # noqa: S105 - a label
    ISSUER_UNREACHABLE = "issuer_unreachable"
    CLIENT_CERTIFICATE = "client_certificate"
    LIMIT_NEAR = "limit_near"


class Symptom(NamedTuple):
    """One finding behind a health problem. `partition` is `topic-number`, or empty if the whole broker is
    affected.
    """

    kind: HealthProblemKind
    partition: str
    reason: str


class HealthProblem(NamedTuple):
    """All of a broker's symptoms of one kind, summarized."""

    kind: HealthProblemKind
    partitions: int
    """The number of affected partitions; 0 if the whole broker is affected."""
    text: str
    """A description in one line."""


_DESCRIPTIONS: Final[Mapping[HealthProblemKind, str]] = MappingProxyType(
    {
        HealthProblemKind.DISK_FULL: "the disk is full, so no records are accepted",
        HealthProblemKind.DISK_RESERVE: "the disk is down to its reserve, so new work is refused",
        HealthProblemKind.DISK_LOW: "the disk is running out of space",
        HealthProblemKind.OPEN_FILES: "the limit of open files is reached",
        HealthProblemKind.DISK_HANGS: "the disk does not finish writing",
        HealthProblemKind.LOG_FAILED: "the disk failed",
        HealthProblemKind.LOG_DAMAGED: "the log is damaged",
        HealthProblemKind.RECORDS_LOST: "records were lost",
        HealthProblemKind.RECORDS_SET_ASIDE: "the leader lacks records that may have been acknowledged",
        HealthProblemKind.ELECTION_IN_DOUBT: "a leader of the last hour may lack acknowledged records",
        HealthProblemKind.DISK_SLOW: "the disk is far slower than those of the other brokers",
        HealthProblemKind.CLOCK: "the clock needs attention",
        HealthProblemKind.PEER_UNREACHABLE: "it cannot connect to",
        HealthProblemKind.TOO_FEW_IN_SYNC: "too few replicas are in sync to accept records with acks=all",
        HealthProblemKind.ADDRESS_UNREACHABLE: "the address given to clients does not lead to this broker",
        HealthProblemKind.CERTIFICATE: "the certificate needs attention",
        HealthProblemKind.DUPLICATE_BROKER: "a copy of a data directory is running",
        HealthProblemKind.OVERLOADED: "requests are delayed",
        HealthProblemKind.LOSING_GROUND: "replicas are copied more slowly than producers write",
        HealthProblemKind.QUEUE_UNATTENDED: "a queue has had no worker for weeks",
        HealthProblemKind.DEAD_LETTERS_EXPIRE: "dead letters will soon be deleted",
        HealthProblemKind.GROUP_UNATTENDED: "a group with unread records has long had no members",
        HealthProblemKind.SPLIT_KEYS: "Kafka clients and the SDK place keys differently; set key_hash",
        HealthProblemKind.ISSUER_UNREACHABLE: "the keys of an issuer cannot be fetched",
        HealthProblemKind.TOKEN_EXPIRES: "programs will soon be locked out",
        HealthProblemKind.CLIENT_CERTIFICATE: "programs will soon be unable to connect",
        HealthProblemKind.LIMIT_NEAR: "a limit is nearly or fully used",
    }
)
assert set(_DESCRIPTIONS) == set(HealthProblemKind), "every kind has its words"


def summary(symptoms: Iterable[Symptom]) -> tuple[HealthProblem, ...]:
    """Summarize symptoms by kind, the most urgent first."""
    by_kind: dict[HealthProblemKind, list[Symptom]] = {}
    for symptom in symptoms:
        by_kind.setdefault(symptom.kind, []).append(symptom)
    return tuple(_summarize_kind(kind, by_kind[kind]) for kind in HealthProblemKind if kind in by_kind)


def first_names(names: Collection[str]) -> str:
    """List the first few names in order, and count the others."""
    text = ", ".join(sorted(names)[:NAMED_MAX])
    if len(names) > NAMED_MAX:
        text += f" and {len(names) - NAMED_MAX:,} more"
    return text


def _summarize_kind(kind: HealthProblemKind, symptoms: list[Symptom]) -> HealthProblem:
    """Describe the symptoms in one line. Only the reason of the first, by partition name, is shown."""
    names = {symptom.partition for symptom in symptoms if symptom.partition}
    first = min(symptoms, key=lambda symptom: symptom.partition)
    text = _DESCRIPTIONS[kind]
    if names:
        text += f" ({first_names(names)})"
    if first.reason:
        text += f": {first.reason}"
    return HealthProblem(kind, len(names), " ".join(text.split()))
