"""What is measured: works, and the settings in which they are done."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

Purpose = Literal["sent", "log", "shared", "jobs", "keyed", "models"]
"""What a topic is for: records that are only sent, that are read again and again, by one reader or by a
group, or that are taken from a work queue; or keyed records, with bytes or models as values.
"""
MEMBERS: Final = 3
"""Of a group, and the partitions of a topic that a group or a worker reads."""


class Work(NamedTuple):
    """One row of a table."""

    title: str
    call: str
    """The method of a client that does it. Systems whose client has none are left out."""
    purpose: Purpose
    rate: int = 0
    """Records a second, where they are sent at a fixed rate."""
    instead: str | None = None
    """The work by which systems without this call are compared."""
    clients: int = 1
    """How many clients of one process do it side by side, each with its own connection."""
    partitions: int = 0
    """If set, it overrides the setting, as do `size` and `producers`."""
    size: int = 0
    producers: int = 0
    p99_ms_max: float = 0.0
    """If set, the result is the highest rate whose p99 latency is below it."""
    backfills: int = 0
    """How many other producers write to another topic meanwhile, as fast as they can."""

    @property
    def unit(self) -> str:
        """The unit of its result: a latency, the servers' CPU time per record, or a rate."""
        if self.call == "small_batches":
            return " µs"
        return " ms" if self.is_latency else "/s"

    def speed(self, result: float) -> float:
        """Convert a result so that more is better."""
        return result if self.unit == "/s" else 1 / result

    @property
    def is_latency(self) -> bool:
        """Whether its figure is a time, and not records a second."""
        return (self.call == "send" and self.clients == 1) or self.rate > 0


def _steady(title: str, partitions: int, **pace: float) -> Work:
    title = f"{title} (keys, 1 kB, 3 producers, {partitions} partitions)"
    return Work(title, "follow_keyed", "keyed", partitions=partitions, size=1024, producers=3, **pace)


WORKS: Final = {
    "await": Work("single send latency", "send", "sent"),
    "await-50": Work("writes, 50 clients awaiting each record", "send", "sent", clients=50),
    "each": Work("writes, one call per record", "send_each", "sent"),
    "columns": Work("bulk writes", "send_many", "sent", instead="each"),
    "read": Work("reads, as record lists", "read", "log"),
    "read-columns": Work("columnar reads", "read_columns", "log", instead="read"),
    "group": Work("reads, three-member consumer group (3 partitions)", "join", "shared"),
    "jobs": Work("acknowledged jobs, one worker (3 partitions)", "drain", "jobs"),
    "follow-200": Work("end-to-end latency at 200/s", "follow", "log", rate=200),
    "follow-2000": Work("end-to-end latency at 2,000/s", "follow", "log", rate=2_000),
    "handle-200": Work("job delivery latency at 200/s (3 partitions)", "handle", "jobs", rate=200),
    "backfill": Work(
        "end-to-end latency at 200/s, during a backfill", "follow", "log", rate=200, backfills=10
    ),
    "keys-12": Work("keyed writes (12 partitions)", "send_keyed", "keyed", partitions=12),
    "keys-100": Work("keyed writes (100 partitions)", "send_keyed", "keyed", partitions=100),
    "keys-many": Work(
        "500 keyed records per call (100 partitions)",
        "send_keyed_many",
        "keyed",
        instead="keys-100",
        partitions=100,
    ),
    "models-write": Work(
        "1 kB model writes (synchronous, keys, headers, lz4, 12 partitions)",
        "model_writer",
        "keyed",
        partitions=12,
    ),
    "models-read": Work("1 kB model reads (consumer group)", "read_models", "models", partitions=12),
    "steady-500": _steady("end-to-end latency at 500/s", 12, rate=500),
    "steady-12": _steady("end-to-end latency at 2,000/s", 12, rate=2_000),
    "steady-100": _steady("end-to-end latency at 2,000/s", 100, rate=2_000),
    "steady-20k": _steady("end-to-end latency at 20,000/s", 12, rate=20_000),
    "highest-rate": _steady("maximum throughput with p99 below 10 ms", 12, p99_ms_max=10.0),
    "small-batch": Work(
        "broker CPU time per single-record batch (1 kB, 30 batches per request)",
        "small_batches",
        "keyed",
        partitions=100,
        size=1024,
    ),
}
KEYED: Final = tuple(name for name, work in WORKS.items() if work.partitions)
UNKEYED: Final = tuple(name for name in WORKS if name not in (*KEYED, "backfill"))
EVERY_SYSTEM: Final = ("millpond", "Kafka", "NATS", "Redis", "RabbitMQ")


@dataclass(frozen=True)
class Setting:
    """What all systems have in common for some works."""

    nodes: int = 1
    sync: bool = True
    """Whether a record is on disk before it is acknowledged. Otherwise each system is set up as its own
    documentation recommends for throughput.
    """
    sync_ms: float = 0.0
    """How much longer each sync takes than on this machine's disk."""
    size: int = 100
    producers: int = 1
    partitions: int = 1
    works: tuple[str, ...] = ("each", "columns")
    systems: tuple[str, ...] = EVERY_SYSTEM
    """The systems that take part. `--systems` overrides them."""

    def __str__(self) -> str:
        when = "on disk" if self.sync else "in memory"
        nodes = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        parts = [nodes, f"acknowledged {when}", f"{self.size:,} bytes"]
        parts += [f"{self.producers} producers"] if self.producers > 1 else []
        parts += [f"{self.partitions:,} partitions"] if self.partitions > 1 else []
        parts += [f"syncs of {self.sync_ms:g} ms"] if self.sync_ms else []
        return ", ".join(parts)


QUICK: Final = tuple(Setting(nodes=nodes, works=("await", "each", "columns", "read")) for nodes in (1, 3))
SYNC_MS: Final = 2.0
"""The quickest sync of the cloud profile."""
ORDINARY_DISK: Final = tuple(
    Setting(nodes=nodes, sync_ms=SYNC_MS, works=("await", "each", "handle-200")) for nodes in (1, 3)
)
KEYED_SETTINGS: Final = (
    Setting(works=KEYED, systems=("millpond", "gRPC only", "Kafka", "Kafka unsynced", "NATS")),
    Setting(nodes=3, works=KEYED, systems=("millpond", "gRPC only")),  # three JVMs would starve on two cores
)
BACKFILL_SETTING: Final = Setting(
    works=("backfill",), systems=("millpond", "Kafka", "Kafka unsynced", "NATS")
)
UNKEYED_SETTINGS: Final = tuple(
    Setting(nodes=nodes, works=UNKEYED, systems=(*EVERY_SYSTEM, "gRPC only")) for nodes in (1, 3)
)
VARIATIONS: Final = (
    Setting(sync=False),
    Setting(nodes=3, sync=False),
    Setting(size=1024),
    Setting(size=100 * 1024),
    Setting(producers=16),
    Setting(partitions=1000),
)
SETTINGS: Final = (*KEYED_SETTINGS, BACKFILL_SETTING, *UNKEYED_SETTINGS, *ORDINARY_DISK, *VARIATIONS)

PUBLISHED_KEYED: Final = tuple(
    replace(each, works=("keys-12", "keys-100", "models-write", "models-read", "steady-12", "highest-rate"))
    for each in KEYED_SETTINGS
)
_PUBLISHED_WORKS: Final = ("await", "await-50", "each", "columns", "read", "jobs", "follow-2000")
PUBLISHED_UNKEYED: Final = (
    Setting(works=_PUBLISHED_WORKS),
    Setting(nodes=3, works=_PUBLISHED_WORKS),
    Setting(nodes=3, sync_ms=SYNC_MS, works=("await", "each")),
)
PUBLISHED: Final = (*PUBLISHED_KEYED, BACKFILL_SETTING, *PUBLISHED_UNKEYED)
"""The part of `SETTINGS` that the manual shows."""
