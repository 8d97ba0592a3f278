"""The settings of queues that are made over MQTT, as clients write them and as the cluster keeps them."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal

import msgspec

from millpond_gateway.mqtt.queues.names import is_queue_address
from millpond_gateway.mqtt.routing.filters import is_filter

RETRIES: Final = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 300.0, 300.0, 300.0)
"""The default retry delays in seconds, for ten attempts: doubling each time, up to five minutes."""
TTL_SECONDS: Final = 168 * 3600.0
HEADERS_BYTES: Final = 64 << 10
"""Room for keys and headers beside the largest payload."""
SET_BY: Final = MappingProxyType({"record_bytes_max": "message_bytes", "retention_ms": "ttl"})
"""For each topic setting, the queue setting from which it is derived."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=366 * 86_400)]
Count = Annotated[int, msgspec.Meta(ge=1)]


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a queue. Times are in seconds, and null means no limit. `binds` has filters of ordinary
    topics.
    """

    partitions: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 10
    message_bytes: Annotated[int, msgspec.Meta(ge=1, le=31 << 20)] = 1 << 20
    order: Literal["none", "key", "strict"] = "key"
    retries: (
        Annotated[tuple[Seconds, ...], msgspec.Meta(max_length=200)]
        | Annotated[int, msgspec.Meta(ge=0, le=200)]
    ) = RETRIES
    """The delays before retries, or how many of the default delays to use, of which the last repeats."""
    total_timeout: Annotated[float, msgspec.Meta(gt=0, le=366 * 86_400)] = 3 * 3600.0
    """After this long in retries, a message becomes a dead letter, however many attempts are left."""
    dead_letter: bool = True
    depth: Count | None = 100_000
    ttl: Annotated[float, msgspec.Meta(gt=0, le=366 * 86_400)] | None = TTL_SECONDS
    lease: Annotated[float, msgspec.Meta(ge=1, le=366 * 86_400)] = 30.0
    rate: Annotated[float, msgspec.Meta(gt=0)] | None = None
    binds: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()

    def group_settings(self) -> dict[str, Any]:
        """Return the settings for a group of workers, as arguments of `admin.alter_queue`."""
        return {
            "retries": self.retry_delays(),
            "order": self.order,
            "dead_letter": self.dead_letter,
            "depth": self.depth,
            "ttl": self.ttl,
            "lease": self.lease,
            "rate": self.rate,
        }

    def retry_delays(self) -> list[float]:
        """Return the delays of the retries that fit into `total_timeout`."""
        found, left = [], self.total_timeout
        waits = self.retries
        if isinstance(waits, int):
            waits = (*RETRIES, *RETRIES[-1:] * waits)[:waits]
        for delay in waits:
            left -= delay
            if left < 0:
                break
            found.append(delay)
        return found

    def topic_config(self) -> dict[str, int]:
        """Return the settings of the queue's topic, which retains messages only as long as their TTL."""
        retention_ms = max(1, round(1000 * (self.ttl or TTL_SECONDS)))
        return {"record_bytes_max": self.message_bytes + HEADERS_BYTES, "retention_ms": retention_ms}


class StoredSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Settings as the catalog stores them. Unknown fields from a later version are allowed."""


DEFAULTS: Final = Settings()


def parse_changes(payload: bytes) -> dict[str, Any]:
    """Decode the JSON object of settings in a payload. Raises ValueError."""
    found = msgspec.json.decode(payload)
    if not isinstance(found, dict):
        raise ValueError("the payload has to be a JSON object")  # noqa: TRY004 - the sender's mistake, not ours
    return found


def with_changes(settings: Settings, changes: Mapping[str, Any]) -> Settings:
    """Return a validated copy of the settings with these changes. Raises ValueError, which names the
    setting.
    """
    made = msgspec.convert({**msgspec.structs.asdict(settings), **changes}, Settings)
    is_new = (made.order, made.partitions) != (settings.order, settings.partitions)
    if is_new and made.order == "strict" and made.partitions > 1:
        raise ValueError(
            f"order: strict is one order, and needs a queue with 1 partition, not {made.partitions}"
        )
    for bound in made.binds:
        if not is_filter(bound) or is_queue_address(bound) or bound.startswith("$"):
            raise ValueError(f"binds: {bound!r} is not a filter of ordinary topics")
    return made
