"""Finding the newest message with a key (rule Q14)."""

from __future__ import annotations

import pytest

from millpond.wire.errors import InvalidRequest
from millpond.wire.records.batch import Batch, encode_batch
from millpond_broker.core.queues import key_search
from millpond_broker.core.queues.key_search import KeySearch, Log
from tests.unit.broker.core.queues.leasing import Queue


class Keys:
    """A log in memory, and a search in it."""

    def __init__(self, *batches):
        self.batches, self.reads, self.start, self.end = [], [], 0, 0
        self.search, self.queue = KeySearch("mailer"), Queue()
        for keys in batches:
            self.append(*keys)

    def append(self, *keys):
        made = encode_batch([b"v"] * len(keys), 1, keys=keys)
        self.batches.append(Batch(made.header._replace(base_offset=self.end), made.data))
        self.end += len(keys)

    def read(self, offset, _bytes_max):
        self.reads.append(offset)
        return [each for each in self.batches if each.header.next_offset > offset][:1]

    def find(self, key):
        log = Log(("emails", 0), self.start, self.end, self.read)
        found = [each.offset for each in self.search.search(key, log, self.queue.table) if each is not None]
        return found[0] if found else None


def test_the_newest_message_is_found_and_the_log_is_indexed_only_once():
    keys = Keys([b"a", None, b"b"], [b"a", b""])
    assert [keys.find(key) for key in (b"a", b"b", b"", b"c")] == [3, 2, 4, None]
    keys.append(b"c")
    keys.reads.clear()
    assert keys.find(b"c") == 5
    assert keys.reads == [5, 5]


def test_a_key_with_the_same_hash_is_passed_over():
    keys = Keys([b"plumless", b"buckeroo"])
    assert key_search._hash_of(b"plumless") == key_search._hash_of(b"buckeroo")
    assert (keys.find(b"plumless"), keys.find(b"buckeroo")) == (0, 1)


def test_what_retention_has_removed_is_not_found_even_in_the_middle_of_a_batch():
    keys = Keys([b"a", b"b", b"c"])
    keys.start = 1
    assert (keys.find(b"a"), keys.find(b"c")) == (None, 2)
    keys.start = 3
    assert keys.find(b"c") is None


def test_a_search_says_so_if_unsettled_messages_are_beyond_its_reach(monkeypatch):
    monkeypatch.setattr(key_search, "INDEXED_MAX", 2)
    keys = Keys([b"a", b"b", b"c"])
    assert keys.find(b"b") == 1
    with pytest.raises(InvalidRequest, match="newest 2 messages"):
        keys.find(b"a")
