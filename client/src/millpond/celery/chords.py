"""Counts the members of a chord as a set, so that a member that runs twice cannot start the body early.

A member takes a number from the chord's counter, and stores its result under that number. So the cost for a
member does not grow with the chord. The counter only says when it is worth reading the results: the chord is
complete once they have as many different task ids as the chord has members. A number stays empty if its
member died before storing its result.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NamedTuple

from millpond import Write
from millpond.celery.session import Table

PAGE_KEYS = 1000
"""How many results are read or deleted in one call."""


class _Counter(NamedTuple):
    size: int | None = None
    """The number of members, or None until Celery gives it, which is before it sends the last member."""
    added: int = 0
    """How many further members were added by running tasks (`add_to_chord`)."""
    first: int = 0
    end: int = 0
    """The numbers from `first` up to `end` have been taken."""
    finisher: str | None = None
    """The id of the member that starts the body. If that member dies meanwhile, it starts the body when it is
    delivered again.
    """
    is_done: bool = False


def _decode(value: bytes | None) -> _Counter:
    return _Counter() if value is None else _Counter(**json.loads(value))


class Chord:
    """The keys of one chord in a table. They expire `ttl` seconds after they were written."""

    def __init__(self, table: Table, key: bytes, ttl: float | None) -> None:
        self._table = table
        self._key = key
        self._shape_key = key + b"/shape"
        self._ttl = ttl

    def begin(self, size: int | None) -> None:
        """Start a run, with its size if that is known. A frozen signature keeps its id between runs, so this
        replaces an earlier run's size, and resets the counter if that run is done.
        """

        def begun(old: _Counter) -> _Counter:
            return _Counter(size, first=old.end, end=old.end) if old.is_done else old._replace(size=size)

        counter = self._read()
        if begun(counter) != counter:
            self._change(begun)

    def set_shape(self, shape: bytes) -> None:
        """Store how the members are nested.

        The shape is kept for twice `ttl`: the first member may join up to `ttl` later, and its result then
        lasts for another `ttl`.
        """
        self._table.set(self._shape_key, shape, ttl=self._ttl and 2 * self._ttl)

    def shape(self, other_key: bytes) -> bytes | None:
        """Return how the members are nested. Earlier releases have stored that only under `other_key`."""
        return next((each.value for each in self._table.get_many([self._shape_key, other_key]) if each), None)

    def set_size(self, size: int) -> None:
        """Keep the largest size. Celery also reports the size of each nested group under the chord's id."""
        self._change(lambda old: old._replace(size=max(size, old.size or 0)))

    def add_member(self) -> None:
        self._change(lambda old: old._replace(added=old.added + 1))

    def join(self, task_id: str, index: int | None, result: bytes) -> list[bytes] | None:
        """Store a member's result. Returns all results in order if this member is to start the body, else
        None.
        """
        counter = self._change(lambda old: old if old.is_done else old._replace(end=old.end + 1))
        if counter.is_done:
            return None
        value = json.dumps([task_id, index]).encode() + b"\n" + result
        self._table.set(self._key_of(counter.end - 1), value, ttl=self._ttl)
        # Read the counter again: a member with a later number may have read the results before this write.
        counter = self._read()
        if counter.size is None or counter.end - counter.first < (size := counter.size + counter.added):
            return None
        if len(results := self._results(counter)) < size:
            return None
        counter = self._change(lambda old: old._replace(finisher=old.finisher or task_id))
        return results if counter.finisher == task_id and not counter.is_done else None

    def finish(self) -> None:
        """Note that the body was started or has failed, and delete the results."""
        for keys in self._pages(self._change(lambda old: old._replace(is_done=True))):
            self._table.set_many([Write(key, None) for key in (*keys, self._shape_key)])

    def _results(self, counter: _Counter) -> list[bytes]:
        """Return the first result of each member, by its place in the header."""
        found: dict[str, tuple[float, bytes]] = {}
        for keys in self._pages(counter):
            for entry in filter(None, self._table.get_many(keys)):
                member, _, result = entry.value.partition(b"\n")
                task_id, index = json.loads(member)
                found.setdefault(task_id, (float("inf") if index is None else index, result))
        return [result for _, result in sorted(found.values(), key=lambda each: each[0])]

    def _pages(self, counter: _Counter) -> list[list[bytes]]:
        keys = [self._key_of(number) for number in range(counter.first, counter.end)]
        return [keys[at : at + PAGE_KEYS] for at in range(0, len(keys), PAGE_KEYS)]

    def _key_of(self, number: int) -> bytes:
        return b"%s/%d" % (self._key, number)

    def _read(self) -> _Counter:
        entry = self._table.get(self._key)
        return _decode(None if entry is None else entry.value)

    def _change(self, change: Callable[[_Counter], _Counter]) -> _Counter:
        def encoded(value: bytes | None) -> bytes:
            return json.dumps(change(_decode(value))._asdict()).encode()

        return _decode(self._table.update(self._key, encoded, ttl=self._ttl))
