"""The finished members of a batch: a set of job ids, so that a repeated job counts once.

The set is split into chunks, each a key of its own, and one more key lists the chunks that are complete.
Whoever has added a member goes through all later steps, so a worker that dies between two loses nothing:
its message comes again, and the steps are repeated.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Final

from msgspec import json
from msgspec.structs import replace

from millpond._core.tasks.call import NULL, Call, Member, encode
from millpond._core.tasks.port import ROUNDS_MAX, Port, Put, Stored, too_many_conflicts
from millpond._core.tasks.status import JOB, decode_status, kept_ms

CHUNK: Final = 128
"""The members in one key. A member that finishes alone rewrites about 3 KB."""
COUNTED_MS: Final = 365 * 86_400_000
"""How long a member stays counted. Another may run late, and then wait a month for each of its retries."""
GUARD_MS: Final = (5000, 600_000)
"""The least and the most time between two looks of a guard."""
SPARE_GUARD_MS: Final = 3_600_000
"""How often a second guard looks. A purge takes the first one if that waits in the queue just then."""

_decode: Final = json.Decoder(dict[int, str]).decode


async def add_members(port: Port, calls: Sequence[Call]) -> list[str]:
    """Count these jobs as finished. Returns the batches among theirs that are complete."""
    chunks: dict[str, dict[int, str]] = {}
    places: dict[str, tuple[str, int, int]] = {}
    for call in calls:
        assert call.member is not None, "the caller has chosen them"
        batch, number = call.member.batch, call.member.index // CHUNK
        key = _chunk_key(batch, number)
        chunks.setdefault(key, {})[call.member.index] = call.id
        places[key] = batch, number, call.member.size
    roots: dict[str, dict[int, str]] = {}
    wanted: dict[str, tuple[str, int]] = {}
    for key, count in (await _unite(port, chunks)).items():
        batch, number, size = places[key]
        if count == min(CHUNK, size - number * CHUNK):
            roots.setdefault(f"batch:{batch}", {})[number] = ""
            wanted[f"batch:{batch}"] = batch, ceil(size / CHUNK)
    return [wanted[key][0] for key, count in (await _unite(port, roots)).items() if count == wanted[key][1]]


async def is_complete(port: Port, batch: str, size: int) -> bool:
    """Whether all members of a batch have been counted."""
    (root,) = await port.get([f"batch:{batch}"])
    return len(_members_in(root)) == ceil(size / CHUNK)


async def first_uncounted(port: Port, batch: str, size: int) -> list[int]:
    """Return the members to count in the first chunk that is not listed as complete."""
    complete = _members_in((await port.get([f"batch:{batch}"]))[0])
    for number in range(ceil(size / CHUNK)):
        if number not in complete:
            counted = _members_in((await port.get([_chunk_key(batch, number)]))[0])
            indexes = range(number * CHUNK, min(size, (number + 1) * CHUNK))
            if left := [index for index in indexes if index not in counted]:
                return left
            await _unite(port, {f"batch:{batch}": {number: ""}})
    return []


def guards_of(then: Call, queue: str, now_ms: int) -> list[Call]:
    """Return the two guards of a continuation. Workers of feature level 10 take them for reminders of
    another batch, and so keep them until the continuation has ended.
    """
    key = f"guard-{then.id}"
    guard = Call(then.id, then.task, queue, NULL, now_ms, 0, "reminder", key, now_ms + GUARD_MS[0])
    guard = replace(guard, member=Member("guards", 0, 1, collects=True), batch_size=then.batch_size)
    return [
        guard,
        replace(guard, token=spare_key(then.id), due_ms=now_ms + SPARE_GUARD_MS, notes={"spare": True}),
    ]


def spare_key(batch: str) -> str:
    """Return the key of the second guard's first message."""
    return f"spare-{batch}"


async def member_ids(port: Port, batch: str, size: int) -> list[str]:
    """Return the ids of the members that have finished, in the order in which they were enqueued."""
    chunks = await port.get([_chunk_key(batch, number) for number in range(ceil(size / CHUNK))])
    return [job for chunk in chunks for _, job in sorted(_members_in(chunk).items())]


async def keep_members(port: Port, batch: str, size: int) -> None:
    """Let a batch's members and their statuses last as long as if they had just ended."""
    for number in range(ceil(size / CHUNK)):
        (chunk,) = await port.get([key := _chunk_key(batch, number)])
        keys = [JOB + job for job in _members_in(chunk).values()]
        writes = [Put(key, chunk.value, chunk.version, COUNTED_MS)] if chunk.value else []
        for key, (value, version) in zip(keys, await port.get(keys), strict=True):
            if value is not None:
                writes.append(Put(key, value, version, kept_ms(decode_status(value), port.now_ms())))
        await port.put(writes)


async def _unite(port: Port, additions: dict[str, dict[int, str]]) -> dict[str, int]:
    """Add entries to the sets under these keys, and return the size of each."""
    sizes: dict[str, int] = {}
    keys = list(additions)
    found = await port.get(keys) if keys else []
    for _ in range(ROUNDS_MAX):
        writes = []
        for key, stored in zip(keys, found, strict=True):
            members = _members_in(stored)
            if additions[key].keys() <= members.keys():
                sizes[key] = len(members)
            else:
                writes.append(Put(key, encode(members | additions[key]), stored.version, COUNTED_MS))
        if not writes:
            return sizes
        keys, found = [each.key for each in writes], await port.put(writes)
    raise too_many_conflicts()


def _members_in(stored: Stored) -> dict[int, str]:
    return {} if stored.value is None else _decode(stored.value)


def _chunk_key(batch: str, number: int) -> str:
    return f"batch:{batch}:{number}"
