"""Keeps each publisher's messages in order, across topics and QoS. It does no I/O.

Messages with QoS 1 and 2 stay in order because they all go to one partition of the log. Messages with QoS 0
take the faster *live* path. So a message that takes another path than its predecessor first waits for the
publisher's earlier messages.

Other session pools read the two paths separately. For those pools, each message has a *mark*, which names the
publisher's last message on the other path, and they deliver that message first.

Each `connection` has a `PublisherOrder`. `session_pool` and `storing` take the marks from it.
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
    """With QoS 0: to this pool's clients at once, and to other pools through `mqtt.live`."""
    LOG = auto()
    """With QoS 1 or 2: through `mqtt.messages`."""
    LOG_AFTER_SESSION = auto()
    """With QoS 2 and a persistent session: through the log too, but only after the session
    has been stored.
    """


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
        """The path of the client's latest ordinary message."""
        self.logged: tuple[int, int] | None = None
        """The partition of the client's latest acknowledged message in the log, and the offset after that
        message.
        """
        self._forwarded: Mark | None = None
        self._forwarded_at_ms = 0

    def changes_path(self, path: Path | None) -> bool:
        """Whether a message on this path could overtake the client's earlier messages. Earlier messages on
        the live path cannot be overtaken here, because this pool has delivered them at once.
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
        """Return the mark for the client's next message in the log: its last forwarded message, or None if
        that can no longer be under way.
        """
        return self._forwarded if now_ms < self._forwarded_at_ms + FORWARDED_MS else None

    def mark_for_live(self) -> Mark | None:
        """Return the mark for the client's next forwarded message: the end of its last message in the log, if
        there is one.
        """
        return None if self.logged is None else Mark(str(self.logged[0]), self.logged[1])
