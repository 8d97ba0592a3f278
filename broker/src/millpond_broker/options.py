"""The options of a broker, which `app` makes from its configuration."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.queues.webhook import Network
from millpond_broker.core.replication.throttle import CATCH_UP_BYTES_PER_SECOND
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.replication.idempotency import IDEMPOTENCY_BYTES_MAX
from millpond_broker.replication.scrubber import ScrubOptions
from millpond_broker.serving.fetch import FetchLimits
from millpond_broker.serving.produce_backlog import ProduceLimits


@dataclass(frozen=True, kw_only=True)
class BrokerOptions:
    """The identity of the broker, its data directory, and its limits."""

    broker_id: int
    data_dir: Path
    rack: str
    peer_address: str
    version: str
    limits: AdmissionLimits
    produce: ProduceLimits
    fetch: FetchLimits
    streams_max: int
    """The limit of open streams of all kinds. Each takes memory and one or two tasks."""
    partitions_max: int
    """The maximum number of partitions of all topics together. Each partition takes open files, memory, and
    startup time.
    """
    maintenance_seconds: float
    """How often retention is applied and failed logs are retried."""
    group_retention_ms: int
    """How long a consumer group without members is kept."""
    stop_seconds_max: float
    """How long a stopping broker waits for running requests."""
    reserve_bytes: int = 0
    """The free space that new work may not take (rule 73)."""
    idempotency_bytes_max: int = IDEMPOTENCY_BYTES_MAX
    """The memory for the idempotency keys of all replicas."""
    catch_up_bytes_per_second: int = CATCH_UP_BYTES_PER_SECOND
    """The throttle that all replicas share while they catch up from this broker (rule 79)."""
    scrub: ScrubOptions = field(default_factory=ScrubOptions)
    """The options for verifying logs in the background."""
    security_required: bool = False
    """Whether callers have to authenticate."""
    requires_certificate: bool = False
    """Whether the port admits only clients with a certificate."""
    check_last_address: Callable[[str], None] | None = None
    """Gets the client address of the broker's last run before it registers, and raises to stop the start.
    Only for a broker without peers, whose metadata is current by then."""
    administrators: tuple[str, ...] = ()
    """The principals that always have all permissions."""
    first_token: str | None = field(default=None, repr=False)
    """A token that a new cluster accepts for its first administrator."""
    webhook_networks: tuple[Network, ...] = ()
    """The networks that webhooks of queues may be in, besides public addresses."""
    original: MetadataImage | None = None
    """If the data directory is a copy with rewritten metadata: the original metadata, which backups get."""
    feature_level_hold: int | None = None
    """The feature level at which this broker holds the cluster (rule 74)."""

    @property
    def feature_level_max(self) -> int:
        """The highest feature level for which this broker reports support."""
        return self.feature_level_hold or FEATURE_LEVEL
