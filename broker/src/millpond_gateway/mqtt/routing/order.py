"""Keeps each publisher's messages in order, across topics and QoS. It does no I/O.

Messages with QoS 1 and 2 are in order because they go to one partition of the log. Those with QoS 0 take a
faster path, so a message that changes paths waits for the earlier ones. Other session pools read the two
paths
separately: for them, a message names the last one that took the other path.
"""

from __future__ import annotations

import zlib
from enum import Enum, auto
from typing import Final

from millpond_gateway.mqtt.messages import Mark
from millpond_gateway.mqtt.packets import Publish

FORWARDED_MS: Final = 5000
"""A message with QoS 0 is taken to have reached the other pools, or to be lost, after this long."""


class Path(Enum):
    """How an ordinary message gets to its subscribers."""

    LIVE = auto()
    LOG = auto()
    LOG_AFTER_SESSION = auto()
    """With QoS 2, a persistent session is stored before the message."""


def path_of(publish: Publish, *, is_persistent: bool) -> Path | None:
    """Return the path of a message, or None for a job, which its queue keeps in order."""
    if publish.topic.startswith("$queue/"):
        return None
    if not publish.qos:
        return Path.LIVE
    return Path.LOG_AFTER_SESSION if publish.qos == 2 and is_persistent else Path.LOG


def partition_of(sender: str, partitions: int) -> int:
    """Return the partition for all messages of a sender. It is the same at every gateway."""
    return zlib.crc32(sender.encode()) % partitions


class PublisherOrder:
    """Where one client's latest messages have gone."""

    __slots__ = ("_forwarded", "_forwarded_at_ms", "logged", "path")

    def __init__(self) -> None:
        self.path = Path.LIVE
        self.logged: tuple[int, int] | None = None
        """The partition of its latest acknowledged message, and the offset after that."""
        self._forwarded: Mark | None = None
        self._forwarded_at_ms = 0

    def changes_path(self, path: Path | None) -> bool:
        """Whether a message on this path could overtake earlier ones. This pool delivers live ones at
        once.
        """
        return path is not None and path is not self.path and self.path is not Path.LIVE

    def record_forwarded(self, mark: Mark, now_ms: int) -> None:
        """Record that a message with QoS 0 was forwarded to the other pools."""
        self._forwarded = mark
        self._forwarded_at_ms = now_ms

    def cut_from(self, partition: int, end: int) -> None:
        """Let no message wait for offsets of a partition from `end` on, whose records may be lost."""
        if self.logged is not None and self.logged[0] == partition:
            self.logged = partition, min(self.logged[1], end)

    def mark_for_log(self, now_ms: int) -> Mark | None:
        """Return the forwarded message that the next one in the log follows, if that may be under way."""
        return self._forwarded if now_ms < self._forwarded_at_ms + FORWARDED_MS else None

    def mark_for_live(self) -> Mark | None:
        """Return the position in the log that the next forwarded message follows."""
        return None if self.logged is None else Mark(str(self.logged[0]), self.logged[1])
