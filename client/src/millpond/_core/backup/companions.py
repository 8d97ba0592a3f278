"""Tells which topics of a snapshot belong together (rule Q8), for restores and for a mirror."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from millpond.wire.companions import companion_id


def owners_of(ids: Mapping[str, str], name: str) -> Iterator[str]:
    """Yield the owner of a companion topic, then the owner's owner, and so on. `ids` has the id of each topic
    in hexadecimal digits.
    """
    owner = name.rpartition(".")[0]
    if owner in ids:
        topic_id = bytes.fromhex(ids[name])
        if companion_id(topic_id, bytes.fromhex(ids[owner])) == topic_id:
            yield owner
            yield from owners_of(ids, owner)


def owners_first(names: Iterable[str]) -> list[str]:
    """Sort the names of topics so that each companion comes after its owner."""
    return sorted(names, key=lambda name: (name.count("."), name))
