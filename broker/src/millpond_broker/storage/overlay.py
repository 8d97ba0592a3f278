"""A file layer that reads from another one, and keeps all changes in memory.

`cluster.survivors` replays the journal of a stopped broker and recovers its logs in an overlay. It then sees
them as that broker's next start would, although the directory is never written.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from millpond_broker.storage.files import Buffer, File, Files, removed


@dataclass(slots=True)
class _Content:
    """A file: the first `source_bytes` of the underlying file `source`, and the later writes by position."""

    source: Path | None = None
    source_bytes: int = 0
    size_bytes: int = 0
    writes: list[tuple[int, bytes]] = field(default_factory=list)


class Overlay:
    """Implements `Files` for one thread at a time. Nothing becomes durable, and `base` is only read."""

    def __init__(self, base: Files) -> None:
        self._base_files = base
        self._entries: dict[Path, dict[str, _Content | None]] = defaultdict(dict)
        """By directory, the names that were opened or created. None stands for a removed one."""
        self._new_directories: set[Path] = set()
        self.device = base.device
        self.free_bytes = base.free_bytes
        self.lock = base.lock

    def _content_of(self, path: Path) -> _Content:
        entries = self._entries[path.parent]
        if path.name not in entries:
            with closing(self._base_files.open(path)) as file:
                entries[path.name] = _Content(path, file.size(), file.size())
        content = entries[path.name]
        if content is None:
            raise removed(path)
        return content

    def _create(self, path: Path) -> None:
        if self._has(path):
            raise FileExistsError(errno.EEXIST, "it exists", str(path))
        self._entries[path.parent][path.name] = _Content()

    def open(self, path: Path, *, create: bool = False) -> File:
        if create:
            self._create(path)
        content = self._content_of(path)
        return _OverlayFile(
            content, None if content.source is None else self._base_files.open(content.source)
        )

    def list(self, directory: Path) -> dict[str, int]:
        sizes = {} if directory in self._new_directories else self._base_files.list(directory)
        for name, content in self._entries[directory].items():
            if content is None:
                sizes.pop(name, None)
            else:
                sizes[name] = content.size_bytes
        return sizes

    def _has(self, path: Path) -> bool:
        entries = self._entries[path.parent]
        return entries[path.name] is not None if path.name in entries else self._base_files.exists(path)

    exists = _has

    def copy_permissions(self, source: Path, target: Path) -> None:
        pass  # an overlay has no permissions

    def make_directory(self, path: Path, mode: int = 0o777) -> None:
        self._create(path)
        self._new_directories.add(path)

    def rename(self, source: Path, target: Path) -> None:
        self._entries[target.parent][target.name] = self._content_of(source)
        self._entries[source.parent][source.name] = None

    def unlink(self, path: Path) -> None:
        if not self._has(path):
            raise removed(path)
        self._entries[path.parent][path.name] = None

    remove_directory = unlink

    def sync_directory(self, path: Path) -> None:
        pass

    def written_ms(self, path: Path) -> int:
        return self._base_files.written_ms(self._content_of(path).source or path)

    def set_written_ms(self, path: Path, written_ms: int) -> None:
        raise OSError(errno.ENOTSUP, "an overlay keeps no times", str(path))

    def file_system(self, path: Path) -> None:
        return None


class _OverlayFile:
    """An open file of an overlay. Implements `File`, as far as recovery needs it."""

    def __init__(self, content: _Content, source: File | None) -> None:
        self._content = content
        self._source = source

    def read_at(self, position: int, size: int) -> bytes:
        content = self._content
        end = min(position + size, content.size_bytes)
        data = bytearray(max(0, end - position))
        if self._source is not None and position < content.source_bytes:
            stored = self._source.read_at(position, min(end, content.source_bytes) - position)
            data[: len(stored)] = stored
        for start, written in content.writes:
            first, last = max(start, position), min(start + len(written), end)
            if first < last:
                data[first - position : last - position] = written[first - start : last - start]
        return bytes(data)

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> int:
        data = b"".join(buffers)
        if data != self.read_at(position, len(data)):  # recovery may rewrite whole segments unchanged
            self._content.writes.append((position, data))
            self._content.size_bytes = max(self._content.size_bytes, position + len(data))
        return len(data)

    def truncate(self, size: int) -> None:
        content = self._content
        content.size_bytes = size
        content.source_bytes = min(content.source_bytes, size)
        content.writes = [(start, data[: size - start]) for start, data in content.writes if start < size]

    def size(self) -> int:
        return self._content.size_bytes

    def sync(self) -> None:
        pass

    def close(self) -> None:
        if self._source is not None:
            self._source.close()

    def is_at(self, path: Path) -> bool:
        return True  # only the code that has opened the file could have moved it

    def is_cached(self, position: int, size: int) -> bool:
        return True

    is_resident = is_cached

    def device(self) -> int:
        return 0

    def send_to(self, connection: int, position: int, size: int) -> int:
        raise OSError(errno.ENOTSUP, "an overlay has no pages to send")
