"""Holds a voter's outgoing messages until they may be sent, and limits the unanswered entries for each peer.

The library sends a follower everything that it lacks at once. If that exceeded the limit of a link, the link
would break again and again. Therefore the unanswered entries are limited, and the library is told to continue
from there later.

`voter` adds its messages here, and takes them after it has synced its Raft log (rule 37).
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import Final, NamedTuple

from millpond_broker.metadata.raft.library import BATCH_BYTES
from millpond_broker.metadata.raft.messages import AppendEntries, Message

UNANSWERED_BYTES_MAX: Final = 4 * BATCH_BYTES
"""The limit for unanswered entries to one peer: half of what a link holds, and enough to keep it busy."""
_ENTRY_OVERHEAD_BYTES: Final = 16
"""What each entry counts towards that limit in addition to its data, so that empty entries count too."""


class _Unanswered(NamedTuple):
    """The entries of one message that a peer has not acknowledged yet."""

    last_index: int
    size_bytes: int


class HeldMessages:
    """Queues a voter's outgoing Raft messages, merges appends, and limits the entries in flight. It must be
    used by one thread.
    """

    def __init__(self) -> None:
        self._messages: list[tuple[int, Message]] = []  # (peer, message), in order
        self._last_append: dict[int, int] = {}  # by peer: the position in `_messages` of an append to extend
        self._in_flight: dict[int, deque[_Unanswered]] = {}  # by peer, the oldest first
        self._held_back: dict[int, int] = {}  # by peer: the index of the first entry that was not sent

    def __bool__(self) -> bool:
        return bool(self._messages)

    def add(self, peer: int, message: Message) -> bool:
        """Queue a message for the peer. Return False if its entries are held back."""
        if not isinstance(message, AppendEntries):
            self._last_append.pop(peer, None)
            self._messages.append((peer, message))
            return True
        if message.entries:
            message = self._hold_back_if_over_limit(peer, message)
        if not self._merge_with_last_append(peer, message):
            self._last_append[peer] = len(self._messages)
            self._messages.append((peer, message))
        return peer not in self._held_back

    def take(self) -> list[tuple[int, Message]]:
        """Return and remove all messages in order."""
        taken = self._messages
        self._messages = []
        self._last_append.clear()
        return taken

    def take_held_back(self) -> dict[int, int]:
        """Return, by peer, the index from which entries were held back."""
        taken = self._held_back
        self._held_back = {}
        return taken

    def mark_acknowledged(self, peer: int, next_index: int) -> None:
        """Note that the peer has all entries before `next_index`."""
        in_flight = self._in_flight.get(peer)
        while in_flight and in_flight[0].last_index < next_index:
            in_flight.popleft()

    def forget_unanswered(self, peer: int) -> None:
        """Forget the unanswered entries for the peer, which are lost or must be sent again."""
        self._in_flight.pop(peer, None)

    def _hold_back_if_over_limit(self, peer: int, message: AppendEntries) -> AppendEntries:
        """Return the message, or a copy without entries if too many are unanswered. Once a peer's entries are
        held back, all later ones are too, until `take_held_back`.
        """
        in_flight = self._in_flight.setdefault(peer, deque())
        if peer in self._held_back or sum(sent.size_bytes for sent in in_flight) > UNANSWERED_BYTES_MAX:
            self._held_back.setdefault(peer, message.entries[0].index)
            return replace(message, entries=())  # still a heartbeat
        size_bytes = sum(len(entry.data) + _ENTRY_OVERHEAD_BYTES for entry in message.entries)
        in_flight.append(_Unanswered(message.entries[-1].index, size_bytes))
        return message

    def _merge_with_last_append(self, peer: int, message: AppendEntries) -> bool:
        """Merge a message into the last queued append to the peer, and return whether that was possible. A
        burst of commands is then appended and answered at once.
        """
        position = self._last_append.get(peer)
        if position is None:
            return False
        _, earlier = self._messages[position]
        assert isinstance(earlier, AppendEntries), "only these are recorded"
        size = sum(len(entry.data) for entry in (*earlier.entries, *message.entries))
        earlier_end = earlier.previous_index + len(earlier.entries)
        continues_earlier = earlier.term == message.term and earlier_end == message.previous_index
        if not continues_earlier or size > BATCH_BYTES:
            return False
        joined = replace(
            earlier, commit_index=message.commit_index, entries=earlier.entries + message.entries
        )
        self._messages[position] = (peer, joined)
        return True
