"""The selection of a queue's messages that an administrator lists, counts or changes (rule Q27)."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from millpond.wire.ranges import OFFSET_MAX


class Selection(NamedTuple):
    """Which messages of a queue are meant. The SDK narrows one to each partition, and sends it to the leader
    as a `SelectWorkRequest`.
    """

    states: Collection[str]
    """Any of `ready`, `leased`, `waiting`, `dead` and, with `keys`, `settled`."""
    start: int = 0
    end: int = OFFSET_MAX
    keys: Collection[bytes] | None = None
    """None: any key."""
    reason: str = ""
    """A part of the latest failure's reason."""
    only_blocking: bool = False
    """Whether to select only messages that wait for something other than their turn."""
    only_failed: bool = False
    """With `only_blocking`: whether to leave out those that have never failed."""
    dead_letters_of: str = ""
    """In the dead-letter topic of a group's queue: that group. Other groups' dead letters are left out."""
    origin: tuple[int, int] | None = None
    """With `dead_letters_of`: the partition and offset of the message whose dead letters are meant."""
    limit: int | None = None
    """The most messages to list or purge."""
    leader_epoch: int | None = None
    """For a change: the epoch in which `end` was seen. Messages that the log has lost since are left out."""
