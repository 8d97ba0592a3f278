"""Opens queues that keep a reserve of free disk space (rule 73), for `tasks/backends/directory.py`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from millpond.embedded.queue import Queue
from millpond.embedded.settings import check_open_files, parse_config
from millpond_broker.storage.files import OsFiles, disk_bytes_of
from millpond_broker.storage.reserve import Reserve, default_reserve_bytes, segment_bytes_max


def open_with_reserve(path: Path, config: Mapping[str, str | int]) -> Queue:
    """Open a queue of one partition. When its disk is nearly full, the queue deletes finished messages even
    before their retention time is over.
    """
    size_bytes = default_reserve_bytes(disk_bytes_of(path))
    config = dict(config)
    if (segment_bytes := segment_bytes_max(size_bytes)) is not None:
        config["segment_bytes"] = segment_bytes
    check_open_files(1)
    queue = Queue(OsFiles(), path.absolute(), 1, parse_config(config, "commit"), _is_of_app=True)
    reserve_of(queue).size_bytes = size_bytes
    reserve_of(queue).refresh()
    return queue


def reserve_of(queue: Queue) -> Reserve:
    """Return the queue's reserve, which tells whether its disk has room."""
    return queue._store.reserve  # noqa: SLF001 - it is not for programs
