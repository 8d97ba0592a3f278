"""What a voter has to say: joined where it follows on, bounded where nobody answers."""

from __future__ import annotations

from millpond_broker.metadata.raft.held_messages import UNANSWERED_BYTES_MAX, HeldMessages
from millpond_broker.metadata.raft.library import BATCH_BYTES
from millpond_broker.metadata.raft.messages import AppendEntries, Message, Vote
from millpond_broker.metadata.raft_log import Entry, EntryKind


def append(first: int, count: int = 1, *, term: int = 3, commit: int = 0, size: int = 10) -> AppendEntries:
    """Entries from an index on."""
    entries = tuple(
        Entry(index, term, EntryKind.COMMAND, b"x" * size) for index in range(first, first + count)
    )
    return AppendEntries(term, commit, first - 1, term, entries)


def test_consecutive_entries_are_joined_to_one_message() -> None:
    held_messages = HeldMessages()
    held_messages.add(2, append(5))
    held_messages.add(3, append(5))
    held_messages.add(2, append(6, 2, commit=4))
    held_messages.add(2, append(8, 0, commit=7))
    (to_two, joined), (to_three, single) = held_messages.take()
    assert (to_two, to_three) == (2, 3)
    assert joined == append(5, 3, commit=7)
    assert single == append(5)
    assert not held_messages


def test_entries_that_are_not_consecutive_stay_separate_and_in_order() -> None:
    held_messages = HeldMessages()
    said: list[Message] = [append(5), append(7), append(8, term=4), Vote(4), append(9, term=4)]
    for message in said:
        held_messages.add(2, message)
    assert [message for _, message in held_messages.take()] == said


def test_a_message_has_a_batch_at_most() -> None:
    held_messages = HeldMessages()
    half = BATCH_BYTES // 2 + 1
    held_messages.add(2, append(5, size=half))
    held_messages.add(2, append(6, size=half))
    assert len(held_messages.take()) == 2


def test_unanswered_entries_are_bounded() -> None:
    """The rest is held back, and the library is told where to go on; heartbeats go out all the same."""
    held_messages = HeldMessages()
    size = BATCH_BYTES // 2
    for index in range(1, 21):
        held_messages.add(2, append(index, size=size))
    said = [message for _, message in held_messages.take() if isinstance(message, AppendEntries)]
    entries = [entry for message in said for entry in message.entries]
    assert sum(len(entry.data) for entry in entries) <= UNANSWERED_BYTES_MAX + 2 * size
    first_held_back = entries[-1].index + 1
    assert held_messages.take_held_back() == {2: first_held_back}
    held_messages.add(2, append(first_held_back, size=size))
    ((_, heartbeat),) = held_messages.take()
    assert heartbeat == append(first_held_back, 0)
    held_messages.take_held_back()
    held_messages.mark_acknowledged(2, 5)
    held_messages.add(2, append(first_held_back, size=size))
    assert held_messages.take() == [(2, append(first_held_back, size=size))]
    assert not held_messages.take_held_back()


def test_a_link_that_broke_begins_anew() -> None:
    held_messages = HeldMessages()
    for index in range(1, 21):
        held_messages.add(2, append(index, size=BATCH_BYTES // 2))
    held_messages.take()
    held_messages.take_held_back()
    held_messages.forget_unanswered(2)
    held_messages.add(2, append(1))
    assert held_messages.take() == [(2, append(1))]
