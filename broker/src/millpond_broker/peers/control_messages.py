"""The messages of control streams. Each request has a number, which its reply repeats.

Both sides can send requests, several at a time; replies come in any order. `peers/requests.py` sends and
matches them, `cluster/peer_requests.py` answers them, and `rpc/peers/control_codec.py` encodes them.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond_broker.core.cluster.clocks import ClusterTime
from millpond_broker.core.cluster.disk_latency import DiskReport
from millpond_broker.core.cluster.sessions import Heartbeat, HeartbeatResult
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.metadata.commands import Envelope
from millpond_broker.core.metadata.outcomes import ProposeOutcome
from millpond_broker.core.metadata.results import Refused


@dataclass(frozen=True, slots=True)
class Propose:
    """Asks the controller to replicate a command on behalf of its proposer."""

    envelope: Envelope
    timeout_ms: int


@dataclass(frozen=True, slots=True)
class Proposed:
    """The outcome of a proposal. `leader` is the leader of the voters as far as the answering broker
    knows.
    """

    outcome: ProposeOutcome
    leader: int | None


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """A heartbeat for the controller. `digest` belongs to the image of version `applied_index`."""

    heartbeat: Heartbeat
    digest: bytes


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The answer to a heartbeat. `heard` is None if the answering broker is not the controller. `version` is
    the version of that broker's image (rule 44), and `leader` the leader of the voters as far as it knows.
    """

    heard: HeartbeatResult | None
    controller_epoch: int
    version: int
    leader: int | None
    everywhere: int = 0
    """All other live brokers have the metadata up to this version. A broker that stops waits until this
    includes the hand-over of its leaderships (rule 12)."""
    differs: bool = False
    """Whether the controller has a different image of the same version, which means that one of them is
    corrupt."""
    time: ClusterTime | None = None
    """None if the controller compares no clocks (rule 45)."""
    disks: tuple[DiskReport, ...] = ()
    """What the other live brokers report about their disks (rule 54)."""
    logs_version: int = 0
    """The version of the broker's log reports that the controller has (rule 50)."""


@dataclass(frozen=True, slots=True)
class Ping:
    """Checks whether the event loop of a broker answers, and in which incarnation."""


@dataclass(frozen=True, slots=True)
class Pong:
    """Answers a `Ping`."""

    incarnation: bytes


@dataclass(frozen=True, slots=True)
class BootstrapQuery:
    """Sent by a broker without metadata, to ask a configured voter whether there is a cluster yet."""

    voters: tuple[tuple[int, str], ...]
    """The (broker id, host:port) of all configured voters, sorted by id."""


@dataclass(frozen=True, slots=True)
class BootstrapReply:
    """Answers a `BootstrapQuery`.

    `first` is the encoded command that made the asking broker a voter, usually the cluster's first; None if
    there is none. `refused` says, for the log, why the two cannot bootstrap a cluster together now.
    """

    first: bytes | None
    refused: str | None = None
    without_you: bool = False
    """Whether a cluster exists in which the asking broker is not a voter, so that it can only follow."""


@dataclass(frozen=True, slots=True)
class ReadyToVote:
    """Asks a broker that will be added as a voter to create its log durably."""


@dataclass(frozen=True, slots=True)
class Ready:
    """Answers `ReadyToVote`: the broker can be added as a voter. `reached`: the voters that it can reach."""

    directory_id: str
    reached: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class HandOver:
    """Asks the leader of the voters to let another one lead. Answered by `Pong` in any case."""


@dataclass(frozen=True, slots=True)
class Coordinate:
    """A request to the coordinator of a work queue's group, encoded by `core/queues/messages.py`."""

    group: str
    request: bytes


@dataclass(frozen=True, slots=True)
class PostBatch:
    """The internal producer's produce request: asks the leader of a partition to append a batch. Before
    feature level 4, the partition is always 0.
    """

    topic_id: bytes
    batch: bytes
    partition: int = 0


@dataclass(frozen=True, slots=True)
class SchemaQuery:
    """Asks the schema registry for a schema of a subject by its id, and for the id of the latest one."""

    subject: str
    id: int


@dataclass(frozen=True, slots=True)
class Transact:
    """A request to another broker about transactions (`core/transactions/messages.py`)."""

    request: bytes


@dataclass(frozen=True, slots=True)
class AskAboutJobs:
    """A request of an owner of jobs to the leader of another partition (`jobs/requests.py`)."""

    request: bytes


@dataclass(frozen=True, slots=True)
class StagedQuery:
    """Asks the leader of the records in `__standby` for `size` bytes of a record's value, from `at` on."""

    topic_id: bytes
    offset: int
    at: int
    size: int


FeatureQuestion = Coordinate | PostBatch | SchemaQuery | Transact | AskAboutJobs | StagedQuery
"""The questions that `Features` answers."""


@dataclass(frozen=True, slots=True)
class ReplicaFetch:
    """Asks another replica for its undamaged batches from an offset on (`core/storage/segment_repair.py`)."""

    topic_id: bytes
    partition: int
    offset: int
    skips_damage: bool = False
    """If the batch at the offset is damaged, asks for the first undamaged batches after it (rule 52)."""
    wants_keys: bool = False
    """Asks for idempotency keys below the offset instead (rule 71)."""
    wants_producers: bool = False
    """Together with `wants_keys`: asks for the producers' last batches below the offset instead (rule 16)."""


@dataclass(frozen=True, slots=True)
class TunnelNotice:
    """Says that the connection from `source` carries the bytes of the client at `origin` (rule N3).

    It is answered by `Coordinated`, with the host:port to which the client port is bound. A notice with an
    empty `source` only asks for that address.
    """

    source: str
    origin: str


@dataclass(frozen=True, slots=True)
class Coordinated:
    """Answers a `FeatureQuestion`, a `ReplicaFetch` or a `TunnelNotice`: the encoded result, or the
    refusal.
    """

    reply: bytes
    refused: Refused | None = None


@dataclass(frozen=True, slots=True)
class LagQuery:
    """Asks the leader of partitions how far readers at these positions are behind."""

    positions: tuple[ReadPosition, ...]


@dataclass(frozen=True, slots=True)
class LagReply:
    """Answers a `LagQuery` with one lag for each position. None where the broker does not know it."""

    lags: tuple[Lag | None, ...]


@dataclass(frozen=True, slots=True)
class Failed:
    """A request could not be answered, with the reason for logs. It can be repeated later or sent to another
    broker.
    """

    reason: str


Question = (
    Propose
    | HeartbeatRequest
    | Ping
    | BootstrapQuery
    | ReadyToVote
    | HandOver
    | Coordinate
    | PostBatch
    | AskAboutJobs
    | StagedQuery
    | Transact
    | LagQuery
    | SchemaQuery
    | ReplicaFetch
    | TunnelNotice
)
Reply = Proposed | HeartbeatReply | Pong | BootstrapReply | Ready | Coordinated | LagReply | Failed


@dataclass(frozen=True, slots=True)
class Asked:
    """A request with its number. Each side of a stream counts its own from 1."""

    number: int
    question: Question


@dataclass(frozen=True, slots=True)
class Replied:
    """The reply to the request with the same number."""

    number: int
    reply: Reply


Control = Asked | Replied
