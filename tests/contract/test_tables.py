"""Tables and lazy tables, in each form."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from millpond import ABSENT, Entry, VersionConflict, Write
from millpond.errors import ClientClosed, DeserializationError, OperationTimeout, PartialDelivery, TooManyKeys
from tests.contract.differences import expected
from tests.contract.forms import outcome
from tests.support.waiting import block_until

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}


@pytest.fixture
def compacted(make):
    return make(cleanup_policy="compact")


@pytest.fixture
def lazy(make):
    return make(2, **INDEXED).table(lazy=True)


def test_a_table_is_complete_when_it_opens_and_follows_all_changes(make):
    queue = make(3, cleanup_policy="compact")
    queue.send_many([(b"%d" % (number % 1000), b"v%d" % number) for number in range(5000)])
    queue.send(None, b"7")
    table = queue.table()
    assert (len(table), table[b"8"], table.get(b"7"), b"7" in table) == (999, b"v4008", None, False)
    assert dict(table) == table.copy() == dict(table.items()) == dict(zip(table, table.values(), strict=True))
    table.set(b"7", b"back")
    assert table[b"7"] == b"back"
    table.delete(b"8")
    assert b"8" not in table
    with pytest.raises(KeyError):
        table[b"8"]
    other = queue.table()
    assert other.copy() == table.copy()
    other.set(b"new", b"of another")
    block_until(lambda: b"new" in table)
    queue.send(b"sent", b"new")
    table.catch_up()
    assert table[b"new"] == b"sent"


def test_an_iteration_shows_the_table_as_it_was(compacted):
    table = compacted.table()
    table.set(b"a", b"")
    keys, items = iter(table), table.items()
    table.set(b"b", b"2")
    assert (list(keys), list(items)) == ([b"a"], [(b"a", b"")])


def test_a_closed_table_can_only_be_read(compacted):
    table = compacted.table()
    table.set(b"k", b"v")
    table.close()
    for call in (lambda: table.set(b"k", b"late"), lambda: table.delete(b"k"), table.catch_up):
        with pytest.raises(ClientClosed):
            call()
    assert table[b"k"] == b"v"


def test_later_changes_are_told_in_order_even_if_the_callback_fails(compacted):
    told = []

    def on_change(key, value):
        told.append((key, value))
        raise RuntimeError("is logged, and nothing else happens")

    compacted.send(b"0", b"before")
    table = compacted.table(
        key_serializer=str.encode,
        key_deserializer=bytes.decode,
        value_serializer=lambda number: b"%d" % number,
        value_deserializer=int,
        on_change=on_change,
    )
    table.set("a", 1)
    table.set("a", 2)
    table.delete("before")
    table.delete("absent")
    assert dict(table) == {"a": 2}
    assert told == [("a", 1), ("a", 2), ("before", None), ("absent", None)]


def test_an_unreadable_value_raises_until_its_key_is_set_or_deleted(compacted):
    compacted.send_many([(b"a", b"1"), (b"b", b"2"), (b"a", b"x"), (b"c", b"y")])
    told = []
    table = compacted.table(value_deserializer=int, on_change=lambda *change: told.append(change))
    assert (b"a" in table, sorted(table), table[b"b"]) == (True, [b"a", b"b", b"c"], 2)
    table.set(b"b", b"no number")
    for read in (lambda: table[b"a"], lambda: table.get(b"b"), table.copy, table.items, table.values):
        with pytest.raises(DeserializationError):
            read()
    table.set(b"a", b"5")
    table.delete(b"b")
    table.delete(b"c")
    assert dict(table) == {b"a": 5}
    assert told == [(b"a", 5), (b"b", None), (b"c", None)]


@dataclass
class Seat:
    row: int


@pytest.mark.parametrize("call", ["update", "if_version", "set_many", "read and set", "set"])
def test_an_update_keeps_a_field_that_the_model_lacks_and_a_plain_set_replaces_it(make, call):
    queue = make(1, **INDEXED)
    queue.send_many([(b"k", b'{"row":1,"meal":"fish"}'), (b"other", b'{"row":0}')])
    table = queue.table(
        lazy=call not in ("read and set", "set"), value_serializer=Seat, value_deserializer=Seat
    )
    if call == "update":
        table.update(b"k", lambda seat: Seat(seat.row + 1))
    elif call == "if_version":
        table.set(b"k", Seat(2), if_version=table.get(b"k").version)
    elif call == "set_many":
        table.set_many([Write(b"k", Seat(2), table.get_many([b"k", b"other"])[0].version)])
    else:
        table.set(b"k", Seat(2 if call == "set" else table[b"k"].row + 1))
    assert json.loads(queue.table()[b"k"]) == ({"row": 2} if call == "set" else {"row": 2, "meal": "fish"})


def test_one_lookup_makes_every_later_set_of_its_key_an_update(compacted):
    raw = compacted.table()
    raw.set(b"k", b'{"row":1}')
    table = compacted.table(value_serializer=Seat, value_deserializer=Seat)
    seat = table[b"k"]
    raw.set(b"k", b'{"row":1,"meal":"fish"}')
    table.catch_up()
    for step in (1, 2):
        table.set(b"k", Seat(seat.row + step))
    raw.catch_up()
    assert json.loads(raw[b"k"]) == {"row": 3, "meal": "fish"}


def test_a_key_that_no_dictionary_takes_is_passed_over(compacted):
    """JSON makes a list of a tuple."""
    keys = {"key_serializer": lambda key: json.dumps(key).encode(), "key_deserializer": json.loads}
    table = compacted.table(**keys)
    table.set((1, 2), b"1")
    table.delete((1, 2))
    table.set("next", b"2")
    assert dict(table) == dict(compacted.table(**keys)) == {"next": b"2"}


def test_a_table_refuses_what_it_cannot_store(compacted):
    table = compacted.table()
    pairs = [(b"k", None), (b"k", "text"), ("text", b"v"), (None, b"v"), (b"k", bytes(2 << 20))]
    assert [outcome(table.set, *pair) for pair in pairs] == [
        *["TypeError"] * 4,
        "RecordTooLarge",
    ]
    assert compacted.records() == []


def test_the_forms_differ_in_what_a_table_needs_and_takes(queue, compacted, form):
    async def on_change(key, value):
        pass

    refusal = expected("a table without compaction, or a lazy one without key_index", form)
    assert outcome(queue.table) == refusal
    assert outcome(lambda: compacted.table(lazy=True).get(b"k")) == refusal
    assert outcome(compacted.table, on_change=on_change) == expected("an async function as on_change", form)


def test_each_call_that_waits_takes_a_timeout(compacted):
    table = compacted.table()
    table.set(b"a", b"1", timeout=60)
    table.delete(b"a", timeout=60)
    compacted.send(b"2", b"b")
    table.catch_up(timeout=60)
    table.close(timeout=60)
    assert dict(table) == {b"b": b"2"}


# --- lazy tables --------------------------------------------------------------------------------------


def test_a_write_happens_only_if_the_key_has_the_version(lazy):
    assert lazy.get(b"k") is None
    first = lazy.set(b"k", b"one", if_version=ABSENT)
    assert lazy.get(b"k") == Entry(b"one", first, None)
    for wrong in (ABSENT, first + 1):
        with pytest.raises(VersionConflict) as conflict:
            lazy.set(b"k", b"wrong", if_version=wrong)
        assert conflict.value.current == Entry(b"one", first)
    second = lazy.set(b"k", b"", if_version=first)
    with pytest.raises(VersionConflict):
        lazy.delete(b"k", if_version=first)
    assert lazy.get_many([b"k", b"", b"k"]) == [Entry(b"", second), None, Entry(b"", second)]
    lazy.delete(b"k", if_version=second)
    with pytest.raises(VersionConflict) as conflict:
        lazy.set(b"k", b"wrong", if_version=second)
    assert conflict.value.current is None
    assert lazy.set(b"k", b"again", if_version=ABSENT) > second


def test_the_writes_of_one_call_are_decided_one_by_one_in_their_order(make):
    lazy = make(**INDEXED).table(lazy=True)
    for conflicts in (0, 10):
        lazy.set(b"k", b"old")
        others = [Write(b"%d" % number, b"v", if_version=number % 2) for number in range(2 * conflicts)]
        results = lazy.set_many(
            [*others, Write(b"k", None), Write(b"k", b"first", ABSENT), Write(b"k", b"last")]
        )
        assert [type(each) for each in results] == [int, VersionConflict] * conflicts + [int] * 3
        assert lazy.get(b"k") == Entry(b"last", max(results[-3:]))


def test_concurrent_updates_lose_nothing_and_a_wait_ends_with_a_change(lazy):
    with ThreadPoolExecutor(5) as threads:
        finished = threads.submit(lazy.wait, b"finished", ABSENT)
        counts = threads.map(lambda _: lazy.update(b"n", lambda old: b"%d" % (int(old or 0) + 1)), range(12))
        assert sorted(map(int, counts)) == list(range(1, 13))
        version = lazy.set(b"finished", b"yes")
        assert finished.result() == Entry(b"yes", version)
    with pytest.raises(OperationTimeout):
        lazy.wait(b"finished", version, timeout=0.01)
    assert (lazy.update(b"n", lambda _: None), lazy.get(b"n")) == (None, None)


def test_an_expired_key_is_absent(lazy):
    lazy.set(b"stays", b"v", ttl=3600)
    assert lazy.wait(b"k", lazy.set(b"k", b"v", ttl=0.02)) is None
    lazy.set(b"k", b"again", if_version=ABSENT)
    assert lazy.get(b"stays").value == b"v"


def test_a_full_index_refuses_only_new_keys(make, form):
    queue = make(**INDEXED, keys_max=2)
    lazy = queue.table(lazy=True)
    with pytest.raises(PartialDelivery) as partial:
        lazy.set_many(Write(key, b"v") for key in (b"a", b"b", b"c", b"a"))
    assert {at: type(error) for at, error in partial.value.failed.items()} == {2: TooManyKeys}
    queue.send(b"sent", b"a")
    assert lazy.get(b"a").value == b"sent"
    lazy.delete(b"b")
    lazy.set(b"c", b"v")
    assert outcome(queue.send, b"v", b"d") == expected("a producer's new key beyond keys_max", form)


def test_a_bad_write_is_refused_with_its_whole_call(make):
    queue = make(**INDEXED, record_bytes_max=100)
    lazy = queue.table(lazy=True, value_deserializer=json.loads)
    for error, write in (
        ("TypeError", Write("text", b"v")),
        ("TypeError", (b"k", b"v")),
        ("TypeError", Write(None, b"v")),
        ("TypeError", Write(b"k", "text")),
        ("TypeError", Write(b"k", b"v", if_version=True)),
        ("ValueError", Write(b"k", b"v", if_version=-1)),
        ("ValueError", Write(b"k", b"v", ttl=0)),
        ("ValueError", Write(b"k", None, ttl=1)),
        ("RecordTooLarge", Write(b"k", bytes(100))),
    ):
        assert outcome(lazy.set_many, [Write(b"good", b"v"), write]) == error, write
    assert queue.records() == []
    lazy.set(b"k", b"{")
    with pytest.raises(DeserializationError):
        lazy.get(b"k")
    with pytest.raises(TypeError, match="on_change"):
        queue.table(lazy=True, on_change=print)
