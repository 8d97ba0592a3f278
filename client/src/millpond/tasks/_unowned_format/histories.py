"""Reads the history that a legacy SDK has stored, and gives it to the job's owner (rule J9).

That history is a row of keys, each with one chunk of entries, which stay until they expire.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.call import TaskCall
from millpond._jobs.history import Entry, JobHistory, first_chunk_of, run_of
from millpond._jobs.ids import STATE_PARTITIONS, placed
from millpond._jobs.owner.commands import Import
from millpond.tasks._rules.owner_client import ask, read_history
from millpond.tasks._rules.port import Port

READ_CHUNKS: Final = (4, 1000)
"""How many chunks the first read asks for, and the most that a later one does."""


class _Chunk(Struct, frozen=True):
    entries: tuple[Entry, ...]
    writer: str = ""
    """Names the pass of a legacy worker. It is empty for callers, and for today's workers."""


_decode: Final = json.Decoder(_Chunk).decode


def _chunk_key(run: str, number: int) -> str:
    return placed(f"step:{run}:{number}:", int(run[:8], 16) % STATE_PARTITIONS, prefix="")


async def _read(port: Port, call: TaskCall) -> JobHistory:
    """Read all chunks of a job's legacy history, up to the first key that is absent."""
    history = JobHistory(call)
    run = run_of(call)
    count, count_max = READ_CHUNKS
    while True:
        for stored in await port.get([_chunk_key(run, history.chunks + at) for at in range(count)]):
            if stored.value is None:
                return history
            history.chunks += 1
            chunk = _decode(stored.value)
            for entry in chunk.entries:
                if not _counts(history, entry):
                    continue
                is_legacy_timeout = entry.state == "timed_out" and bool(chunk.writer)
                history.apply(replace(entry, is_legacy=is_legacy_timeout))
        count = min(4 * count, count_max)


def _counts(history: JobHistory, entry: Entry) -> bool:
    """Whether an entry of a legacy history counts. No owner has kept out what came too late, so signals and
    drops name the generation that they are meant for.
    """
    if entry.state == "timed_out":
        return entry.name not in history.signals
    if entry.state == "drop":
        is_known = entry.name in history.steps or entry.name in history.signals
        return is_known and entry.index == history.generation
    if entry.state == "sent":
        return entry.index == history.generation
    return entry.state != "ended"


def _drop_of(history: JobHistory) -> Entry:
    return Entry(history.dropped, "drop", 0, index=history.generation - 1)


def _entries_of(history: JobHistory) -> Iterator[Entry]:
    """Yield entries that give an empty history the same state."""
    if history.generation:
        yield _drop_of(history)
    yield from history.signals.values()
    for name, entry in history.steps.items():
        if entry.kind == "jobs":  # the owner takes the ends of children only for a step that waits
            yield replace(entry, state="waiting", error=None)
            yield from history.children.get(name, {}).values()
        if entry.state != "timed_out" or entry.is_legacy:  # today's passes store their own timeouts
            yield entry


async def entries_of_legacy(port: Port, call: TaskCall) -> list[Entry]:
    """Return what a legacy SDK has stored of a job's steps."""
    return list(_entries_of(await _read(port, call)))


async def import_history(
    port: Port, call: TaskCall, known: JobHistory | None = None, *, is_last: bool
) -> bool:
    """Give the owner the entries of a job's legacy history that it lacks, and return whether there were
    any.

    - `known`: the history that the owner has, if the caller has read it.
    - `is_last`: no legacy worker can store further entries.
    """
    legacy = await _read(port, call)
    plain = None if call.token else call  # the owner needs the message of a job that may have no record
    entries: list[Entry] = []
    has_dropped = False
    if legacy.chunks:
        known = known or await read_history(port, call)
        has_dropped = legacy.generation > known.generation
        if has_dropped:  # a legacy caller has retried from a step
            drop = _drop_of(legacy)
            names = tuple(known.names_from(legacy.dropped))
            await ask(port, Import(call.id, (drop,), call=plain, generation=drop.index, dropped=names))
            known = await read_history(port, call)
        # A later generation at the owner means that today's SDK has retried from a step, and has dropped some
        # of these entries.
        if legacy.generation >= known.generation:
            entries = [entry for entry in _entries_of(legacy) if known.takes(entry)]

    left = entries
    while left:
        chunk = first_chunk_of(left)
        await ask(port, Import(call.id, tuple(chunk), call=plain, generation=legacy.generation))
        left = left[len(chunk) :]
    if is_last:
        await ask(port, Import(call.id, (), is_last=True))
    return has_dropped or bool(entries)
