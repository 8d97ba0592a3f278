"""The snapshots of a log's producer state, and the blocks of idempotency keys that they name (rule 71).

    <offset>.producers              the state after all batches below that offset
    <first>-<last>-<checksum>.keys  a block of keys; such a name never gets other content

The files save the next start from reading all batches. A block is durable before any snapshot that names it.
Snapshots beyond the log end belong to records that were truncated.

`log` stores snapshots, and loads the state after a truncation. `recovery` loads it at a start.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path
from typing import Any, Final

from crc32c import crc32c

from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import TIMESTAMP_MAX_MS
from millpond.wire.records.header import KEYED_ID_MIN
from millpond_broker.core.storage.idempotency_keys import IdempotencyKeys, KeyBlock, KeyedBatch
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files
from millpond_broker.storage.postponed import Write
from millpond_broker.storage.segment import Segment, headers_from, segment_name

OLDER_KEYS_MAX: Final = 20_000
"""The most keys in a snapshot's list of producers. Data from below feature level 11 has no other keys."""
_KIND: Final = "producers"
_SNAPSHOT: Final = re.compile(r"(\d{20})\.producers")
_BLOCK: Final = re.compile(r"\d{20}-\d{20}-[0-9a-f]{8}\.keys(\.new)?")


class ProducerFiles:
    """The files of one log. Calls and writes may come from any thread, but only one at a time."""

    def __init__(self, files: Files, directory: Path) -> None:
        self._files = files
        self._directory = directory
        # The snapshots on disk by offset, each with the names of its blocks; None if that must be looked up.
        # Listing the directory at every write would cost more with each segment.
        self._stored: dict[int, list[str]] | None = None

    def saving(
        self, producers: Producers, log_end: int, *, lists_keys: bool, with_blocks: bool = True
    ) -> Write:
        """Return a write that durably stores the present state as the snapshot at `log_end`. The write keeps
        the previous snapshot as well, and deletes older ones.

        With `lists_keys`, the latest keys are also listed among the producers. Without `with_blocks`, new
        blocks are only named, and `load` reads their keys from the log or from that list.
        """
        keys_among_producers = 0
        if lists_keys:
            keys_among_producers = OLDER_KEYS_MAX
        return partial(
            self._write, producers.frozen(), log_end, keys_among_producers, with_blocks=with_blocks
        )

    def _write(
        self, producers: Producers, log_end: int, keys_among_producers: int, *, with_blocks: bool
    ) -> None:
        stored = self._stored
        self._stored = None  # after an error, the directory has to be listed again
        if stored is None:
            stored, block_files = self._look_up()
        else:
            block_files = {name for names in stored.values() for name in names}
        content: dict[str, Any] = {"producers": producers.snapshot(keys_among_producers)}
        if producers.transactions:
            content["transactions"] = producers.transactions.snapshot()
        if sequences := producers.sequences_snapshot():
            content["sequences"] = sequences
        if producers.gaps:
            content["gaps"] = [list(gap) for gap in producers.gaps]
        if producers.lacks_below:
            content["lacks_below"] = producers.lacks_below
        if with_blocks:
            stored[log_end] = [self._write_block(block) for block in producers.keys.blocks]
        else:
            stored[log_end] = [_name_of(block) for block in producers.keys.blocks]
        if not producers.keys.is_blank:
            content["keys"] = {**producers.keys.snapshot(), "blocks": stored[log_end]}
            content["keys"]["ends_ms"] = [block.times[-1] for block in producers.keys.blocks]
        write_document(self._files, self._path(log_end), _KIND, content)
        for offset in sorted(stored)[:-2]:
            self._remove(self._path(offset))
            del stored[offset]
        unnamed_blocks = block_files.difference(*stored.values())
        for name in sorted(unnamed_blocks):
            self._remove(self._directory / name)
        self._stored = stored

    def _look_up(self) -> tuple[dict[int, list[str]], set[str]]:
        """Return the snapshots with the blocks that they name, and all files of blocks."""
        names = self._files.list(self._directory)
        block_files = set(filter(_BLOCK.fullmatch, names))
        stored: dict[int, list[str]] = {}
        for offset in _snapshots(names):
            stored[offset] = []
            if block_files:  # without any block, no snapshot has to be read
                content = self._read(offset)
                if content and "keys" in content:
                    stored[offset] = content["keys"]["blocks"]
        return stored, block_files

    def _write_block(self, block: KeyBlock) -> str:
        name = _name_of(block)
        path = self._directory / name
        if not self._files.exists(path):
            write_beside(self._files, path, block.to_bytes())
            put_in_place(self._files, path)
        return name

    def load(self, segments: list[Segment], log_start: int) -> Producers:
        """Return the producer state at the log end, from the newest valid snapshot and the batches after it.

        Snapshots beyond the log end are deleted durably.
        """
        self._stored = None
        offset = segments[0].base_offset
        names = self._files.list(self._directory)
        producers = Producers(offset)
        # Blocks show that the log has had keys, in case that no snapshot is intact.
        producers.keys.is_owed = offset > 0 and any(map(_BLOCK.fullmatch, names))
        has_deleted = False
        for candidate in reversed(_snapshots(names)):
            if candidate > segments[-1].next_offset:
                self._files.unlink(self._path(candidate))
                has_deleted = True
            elif (content := self._read(candidate)) is not None:
                producers = self._restore(content, candidate, segments)
                offset = candidate
                break
        if (
            has_deleted
        ):  # without the sync, a crash could bring a snapshot back once the log has grown past it
            self._files.sync_directory(self._directory)
        for header in headers_from(segments, offset):
            producers.observe(header)
        if offset < segments[0].base_offset:  # the batches between the snapshot and the log are gone
            producers.lacks_below = segments[0].base_offset
            if producers.keys.count:
                producers.keys.note_lost(TIMESTAMP_MAX_MS)
        for before, after in pairwise(segments):
            if before.next_offset < after.base_offset:  # files are missing, which the snapshot may not know
                producers.note_gap(before.next_offset, after.base_offset)
        producers.transactions.close_before(log_start)
        return producers

    def _restore(self, content: dict[str, Any], offset: int, segments: list[Segment]) -> Producers:
        """Return the state that the snapshot at this offset describes."""
        keys = None
        if "keys" in content:
            keys = self._keys(content, segments)
        producers = Producers.restore(
            content["producers"], content.get("transactions"), content.get("sequences", ()), offset, keys
        )
        producers.lacks_below = content.get("lacks_below", 0)
        producers.gaps = OffsetSet(content.get("gaps", ()))
        if keys is None and producers.keys.count >= OLDER_KEYS_MAX:
            # A version without blocks has written as many keys as it could keep, so it may have dropped some.
            producers.keys.note_lost(producers.keys.blocks[0].times[0])
        return producers

    def _keys(self, content: dict[str, Any], segments: list[Segment]) -> IdempotencyKeys:
        """Return the idempotency keys of a snapshot. Keys that cannot be found count as lost, which shortens
        the window (rule 71).
        """
        stored = content["keys"]
        blocks = list[KeyBlock]()
        lost_ms = []
        # The keys that the snapshot lists among the producers can stand in for a damaged block.
        keyed_rows = [
            row for row in content["producers"] if row[0] >= KEYED_ID_MIN
        ]  # a row begins with its id
        listed = Producers.restore(keyed_rows).keys
        spare = sorted(listed.latest(listed.count), key=lambda pair: pair[1].base_offset)
        for name, end_ms in zip_longest(
            stored["blocks"], stored.get("ends_ms", ()), fillvalue=TIMESTAMP_MAX_MS
        ):
            loaded = self._blocks(str(name), segments, spare)
            named_first = int(str(name).partition("-")[0])
            needed_from = max(named_first, stored["start"])
            if not loaded or loaded[0].offsets[0] > needed_from:
                lost_ms.append(end_ms)
            blocks += loaded
        keys = IdempotencyKeys.restore(stored, blocks)
        if lost_ms:
            keys.note_lost(max(lost_ms))
        return keys

    def _blocks(
        self, name: str, segments: list[Segment], spare: list[tuple[int, KeyedBatch]]
    ) -> list[KeyBlock]:
        """Return the block in this file. If the file is missing or damaged, rebuild its keys from the batches
        in the log, and from the `spare` keys where the batches are gone. That may give any number of blocks.
        """
        first, last, checksum = name.removesuffix(".keys").split("-")
        path = self._directory / name
        if self._files.exists(path):
            with closing(self._files.open(path)) as file:
                data = file.read_at(0, file.size())
            if crc32c(data) == int(checksum, 16):
                block = KeyBlock.from_bytes(data)
                block.checksum = int(checksum, 16)
                return [block]
            self._files.unlink(path)
        rebuilt = Producers()
        gone = range(int(first), min(int(last) + 1, segments[0].base_offset))
        for producer_id, batch in spare:
            if batch.base_offset in gone:
                rebuilt.keys.add(producer_id, batch)
        for header in headers_from(segments, int(first)):
            if header.base_offset > int(last):
                break
            rebuilt.observe(header)
        return rebuilt.keys.blocks

    def forget_from(self, first_offset: int) -> None:
        """Delete the snapshots from this offset on, durably. The next write deletes their blocks."""
        self._stored = None
        for offset in _snapshots(self._files.list(self._directory)):
            if offset >= first_offset:
                self._files.unlink(self._path(offset))
        self._files.sync_directory(self._directory)

    def _path(self, offset: int) -> Path:
        return self._directory / f"{segment_name(offset)}.producers"

    def _read(self, offset: int) -> dict[str, Any] | None:
        try:
            return read_document(self._files, self._path(offset), _KIND)
        except DocumentDamaged:
            return None

    def _remove(self, path: Path) -> None:
        with suppress(FileNotFoundError):
            self._files.unlink(path)


def _name_of(block: KeyBlock) -> str:
    if block.checksum is None:
        block.checksum = crc32c(block.to_bytes())
    return f"{segment_name(block.offsets[0])}-{segment_name(block.offsets[-1])}-{block.checksum:08x}.keys"


def _snapshots(names: Iterable[str]) -> list[int]:
    """Return the offsets of the snapshots among these files in ascending order."""
    return sorted(int(match[1]) for match in map(_SNAPSHOT.fullmatch, names) if match)
