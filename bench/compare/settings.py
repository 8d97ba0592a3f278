"""What is measured: works, and the settings in which they are done."""

from __future__ import annotations

from dataclasses import dataclass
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
    clients: int = 1
    """How many clients of one process do it side by side, each with its own connection."""
    partitions: int = 0
    """If set, it overrides the setting, as do `size` and `producers`."""
    size: int = 0
    producers: int = 0
    backfills: int = 0
    """How many other producers write to another topic meanwhile, as fast as they can."""

    @property
    def is_latency(self) -> bool:
        """Whether its figure is a time, and not records a second."""
        return (self.call == "send" and self.clients == 1) or self.rate > 0


def _steady(title: str, partitions: int, rate: int) -> Work:
    title = f"{title} (keys, 1 kB, 3 producers, {partitions} partitions)"
    return Work(title, "follow_keyed", "keyed", partitions=partitions, size=1024, producers=3, rate=rate)


def _keyed(title: str, call: str, partitions: int) -> Work:
    return Work(f"{title} ({partitions} partitions)", call, "keyed", partitions=partitions)


WORKS: Final = {
    "await": Work("single send latency", "send", "sent"),
    "await-50": Work("writes, 50 clients awaiting each record", "send", "sent", clients=50),
    "each": Work("unkeyed writes, one call per record", "send_each", "sent"),
    "columns": Work("unkeyed `send_many`", "send_many", "sent"),
    "read": Work("reads, as record lists", "read", "log"),
    "read-columns": Work("columnar reads", "read_columns", "log"),
    "group": Work("reads, three-member consumer group (3 partitions)", "join", "shared"),
    "jobs": Work("acknowledged jobs, one worker (3 partitions)", "drain", "jobs"),
    "follow-200": Work("end-to-end latency at 200/s", "follow", "log", rate=200),
    "follow-2000": Work("end-to-end latency at 2,000/s", "follow", "log", rate=2_000),
    "handle-200": Work("job delivery latency at 200/s (3 partitions)", "handle", "jobs", rate=200),
    "backfill": Work(
        "end-to-end latency at 200/s, during a backfill", "follow", "log", rate=200, backfills=10
    ),
    "keys-12": _keyed("keyed writes, one call per record", "send_keyed", 12),
    "keys-100": _keyed("keyed writes, one call per record", "send_keyed", 100),
    "many-12": _keyed("keyed `send_many`", "send_keyed_many", 12),
    "many-100": _keyed("keyed `send_many`", "send_keyed_many", 100),
    "dicts-write": _keyed("1 kB dict writes", "dict_writer", 12),
    "models-write": _keyed("1 kB model writes", "model_writer", 12),
    "models-read": Work("1 kB model reads (consumer group)", "read_models", "models", partitions=12),
    "steady-500": _steady("end-to-end latency at 500/s", 12, rate=500),
    "steady-12": _steady("end-to-end latency at 2,000/s", 12, rate=2_000),
    "steady-100": _steady("end-to-end latency at 2,000/s", 100, rate=2_000),
    "steady-20k": _steady("end-to-end latency at 20,000/s", 12, rate=20_000),
    "small-batch": Work(
        "single-record batches (1 kB, 30 batches per request)",
        "small_batches",
        "keyed",
        partitions=100,
        size=1024,
    ),
}

Cluster = tuple[str, int]
"""A system, and its number of nodes."""
USUAL: Final = (("earlier", 1), ("millpond", 1), ("Kafka", 1), ("millpond", 3))
"""Kafka has one node, since three JVMs would starve on two cores."""
_KEYED: Final = (*USUAL, ("earlier", 3))
_UNSYNCED: Final = ("Kafka unsynced", 1)
_OTHERS: Final = (("NATS", 1), ("Redis", 1), ("RabbitMQ", 1))
PUBLISHED: Final[dict[str, tuple[Cluster, ...]]] = {
    "keys-12": (*_KEYED, _UNSYNCED),
    "keys-100": _KEYED,
    "each": (*USUAL, _UNSYNCED, *_OTHERS),
    "many-12": _KEYED,
    "many-100": _KEYED,
    "columns": USUAL,
    "dicts-write": USUAL,
    "models-write": USUAL,
    "models-read": USUAL,
    "read": (*USUAL, *_OTHERS),
    "jobs": (("earlier", 1), ("millpond", 1), ("millpond", 3), *_OTHERS),
    "await-50": USUAL,
    "await": (*USUAL, *_OTHERS),
    "steady-12": (*USUAL, _UNSYNCED),
    "follow-2000": USUAL,
    "backfill": USUAL[:3],
}
"""The works of `make figures`, and their contenders. Each contender adds about 15 seconds to the run."""


@dataclass(frozen=True)
class Setting:
    """How a system's servers and clients are set up."""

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
