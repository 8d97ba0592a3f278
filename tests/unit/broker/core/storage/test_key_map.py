"""The table of keys: the latest offset of each, in bounded memory."""

from __future__ import annotations

from random import Random

from millpond_broker.core.storage.key_map import KeyMap


def test_it_knows_the_latest_record_of_each_key_as_a_dictionary_does() -> None:
    random, known = Random(1), dict[bytes, int]()
    keys = [b"%d" % random.randrange(300) for _ in range(3000)] + [b""]
    latest = KeyMap(1000, len(keys))
    for at in range(0, len(keys), 7):
        offsets = range(1000 + at, 1000 + at + len(keys[at : at + 7]))
        assert latest.note(keys[at : at + 7], offsets)
        known.update(zip(keys[at : at + 7], offsets, strict=True))
    offsets = list(range(1000, 1000 + len(keys)))
    kept = latest.latest(keys, offsets)
    assert [offsets[index] for index in kept] == sorted(known.values())
    assert latest.latest([b"never seen"], [5]) == [0]


def test_a_full_map_says_so_and_keeps_what_it_has() -> None:
    latest = KeyMap(0, 1000, buckets_max=100)
    keys = [b"%d" % number for number in range(75)]
    assert latest.note(keys, range(75))
    assert not latest.note([b"one more"], [75])
    assert latest.latest([keys[3], keys[3]], [2, 3]) == [1]


def test_offsets_too_far_from_the_first_wait_for_the_next_map() -> None:
    latest = KeyMap(10, 5)
    assert not latest.note([b"k"], [10 + (1 << 32)])
    assert latest.note([b"k"], [9 + (1 << 32)])
    assert latest.latest([b"k"], [11]) == []
