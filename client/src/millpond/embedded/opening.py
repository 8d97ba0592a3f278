"""`millpond.embedded.open`: checks its arguments, and makes the queue."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from pathlib import Path
from types import EllipsisType
from typing import Literal

from millpond.embedded._places import PARTITIONS_MAX
from millpond.embedded.queue import Queue
from millpond.embedded.settings import check_open_files, parse_config
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig
from millpond.wire.timestamps import seconds
from millpond_broker.storage.files import Files, OsFiles


def open(  # noqa: A001 - the public name; users write embedded.open
    path: str | os.PathLike[str],
    *,
    partitions: int | None = None,
    flush: Literal["commit", "interval"] = "commit",
    config: Mapping[str, str | int] | None = None,
    keep_dead_letters: Duration | EllipsisType | None = ...,
    files: Files | None = None,
) -> Queue:
    """Open the queue in the directory `path`, or create one if the directory is empty or missing.

    partitions: the number of partitions, which cannot change later. By default 4 for a new queue, and the
        existing number otherwise.
    flush: "commit" or "interval", which cannot change later. With "commit", a record is on disk when
        `produce` returns. "interval" is faster, but a power loss can lose the records of the last second
        (`flush_interval_ms`).
    config: topic settings by name, such as `{"retention_bytes": 1 << 30}`. They apply until the queue is
        closed. By default, records are never deleted; with `{"cleanup_policy": "compact"}`, only the latest
        record of each key is kept.
    keep_dead_letters: seconds after which a dead letter is deleted. None keeps it until it is purged. The
        queue remembers the latest choice. Without one, a letter stays for 30 days on which the queue is
        used, however briefly.
    files: for tests of failing disks.

    Raises DirectoryInUse if another process, or another Queue in this one, has the directory open;
    UnsupportedFormat if a later version created it; NotADataDirectory, InvalidConfig, StorageFull,
    StorageFailed. An existing queue is not changed by an error.
    """
    settings = parse_config(config or {}, flush)
    letters_ms = None
    if keep_dead_letters is not ...:
        keep_s = math.inf if keep_dead_letters is None else seconds(keep_dead_letters, "keep_dead_letters")
        if not keep_s > 0:
            raise InvalidConfig(key="keep_dead_letters", reason=f"must be greater than 0, not {keep_s}")
        letters_ms = keep_s * 1000
    if partitions is not None and not (isinstance(partitions, int) and 1 <= partitions <= PARTITIONS_MAX):
        raise InvalidConfig(
            key="partitions", reason=f"must be an int from 1 to {PARTITIONS_MAX}, not {partitions!r}"
        )
    if partitions is not None:
        check_open_files(partitions)
    return Queue(files or OsFiles(), Path(path).absolute(), partitions, settings, letters_ms)
