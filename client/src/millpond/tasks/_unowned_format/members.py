"""The finished members of a legacy SDK's batch: a set of job ids, so that a repeated job counts once.

The set is split into chunks, each a key of its own, and one more key, the *root*, lists the chunks that are
complete. Whoever adds a member also updates the root and starts the continuation, even if the member was
counted before. So a worker that dies between two of these writes loses nothing: its message comes again, and
the writes are repeated.

`attempts` and `guards` count members, and `describing` reads them.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Final, NamedTuple

from msgspec import json

from millpond._jobs.backend_types import Put, Stored
from millpond._jobs.call import TaskCall, encode
from millpond._jobs.owner.commands import Wake
from millpond._jobs.status import Status
from millpond.tasks._rules.owner_client import ask_all
from millpond.tasks._rules.port import ROUNDS_MAX, Port, too_many_conflicts

CHUNK: Final = 128
"""How many members one key has. Counting a single member rewrites about 3 KB."""
COUNTED_MS: Final = 365 * 86_400_000
"""How long a member stays counted. Another member may run late, and wait a month for each of its retries."""

_decode: Final = json.Decoder(dict[int, str]).decode


class _ChunkPlace(NamedTuple):
    """Which chunk of which batch a key has."""

    batch: str
    number: int
    batch_size: int


async def count_legacy_members(port: Port, statuses: Sequence[Status]) -> None:
    """Count those of these ended jobs that belong to a legacy SDK's batch, if their end counts for it."""
    calls = []
    for status in statuses:
        member = status.call.member
        if member is None or member.is_watched:
            continue
        if status.phase == "done" or member.collects:
            calls.append(status.call)
    await count_members(port, calls)


async def count_members(port: Port, calls: Sequence[TaskCall]) -> None:
    """Count jobs as finished, and continue the batches that are then complete."""
    await ask_all(port, [Wake(batch, ends_batch=True) for batch in await _add_members(port, calls)])


async def _add_members(port: Port, calls: Sequence[TaskCall]) -> list[str]:
    """Count these jobs as finished. Returns the batches among theirs that are complete."""
    chunks: dict[str, dict[int, str]] = {}
    places: dict[str, _ChunkPlace] = {}
    for call in calls:
        assert call.member is not None, "the caller has chosen them"
        batch = call.member.batch
        number = call.member.index // CHUNK
        key = _chunk_key(batch, number)
        chunks.setdefault(key, {})[call.member.index] = call.id
        places[key] = _ChunkPlace(batch, number, call.member.size)

    roots: dict[str, dict[int, str]] = {}
    places_by_root: dict[str, _ChunkPlace] = {}
    for key, count in (await _unite(port, chunks)).items():
        place = places[key]
        if count == min(CHUNK, place.batch_size - place.number * CHUNK):
            root = _root_key(place.batch)
            roots.setdefault(root, {})[place.number] = ""
            places_by_root[root] = place

    complete = []
    for root, count in (await _unite(port, roots)).items():
        place = places_by_root[root]
        if count == ceil(place.batch_size / CHUNK):
            complete.append(place.batch)
    return complete


async def first_uncounted(port: Port, batch: str, size: int) -> list[int]:
    """Return the uncounted members of the first chunk that has any. Complete chunks on the way are listed in
    the root.
    """
    (root,) = await port.get([_root_key(batch)])
    complete = _members_in(root)
    for number in range(ceil(size / CHUNK)):
        if number not in complete:
            (chunk,) = await port.get([_chunk_key(batch, number)])
            counted = _members_in(chunk)
            indexes = range(number * CHUNK, min(size, (number + 1) * CHUNK))
            if left := [index for index in indexes if index not in counted]:
                return left
            await _unite(port, {_root_key(batch): {number: ""}})
    return []


async def member_ids(port: Port, batch: str, size: int) -> list[str]:
    """Return the ids of the members that have finished, in the order in which they were enqueued."""
    chunks = await port.get([_chunk_key(batch, number) for number in range(ceil(size / CHUNK))])
    return [job for chunk in chunks for _, job in sorted(_members_in(chunk).items())]


async def _unite(port: Port, additions: dict[str, dict[int, str]]) -> dict[str, int]:
    """Add entries to the sets under these keys, and return the size of each."""
    sizes: dict[str, int] = {}
    keys = list(additions)
    if not keys:
        return sizes
    current = await port.get(keys)
    for _ in range(ROUNDS_MAX):
        writes = []
        for key, stored in zip(keys, current, strict=True):
            members = _members_in(stored)
            if additions[key].keys() <= members.keys():
                sizes[key] = len(members)
            else:
                writes.append(Put(key, encode(members | additions[key]), stored.version, COUNTED_MS))
        if not writes:
            return sizes
        keys = [write.key for write in writes]
        current = await port.put(writes)
    raise too_many_conflicts()


def _members_in(stored: Stored) -> dict[int, str]:
    return {} if stored.value is None else _decode(stored.value)


def _root_key(batch: str) -> str:
    return f"batch:{batch}"


def _chunk_key(batch: str, number: int) -> str:
    return f"batch:{batch}:{number}"
