"""`millpond.embedded.open`: checks its arguments, and makes the queue."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import EllipsisType
from typing import Literal

from millpond.embedded._places import PARTITIONS_MAX
from millpond.embedded.queue import Queue
from millpond.embedded.settings import check_open_files, parse_config, stored_settings
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig, MillpondError
from millpond.wire.retention import check_retention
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
    """Open the embedded queue in a directory, creating it if needed.

    Only one process at a time can open a queue. Other processes can write to it with
    `millpond.embedded.producer`. If this call fails, an existing queue is left unchanged.

    Args:
        path: The queue's directory. A new queue is created if it is empty or missing.
        partitions: The number of partitions, from 1 to 1024. It cannot be changed later. None means 4 for a
            new queue, and the current number for an existing one.
        flush: When records are synced to disk. It cannot be changed later. With `"commit"`, a record is on
            disk when `Queue.produce` returns. `"interval"` is faster, but a power failure can lose the last
            second of records (`flush_interval_ms`).
        config: Topic settings by name, such as `{"retention_bytes": 1 << 30}`. They apply only until the
            queue is closed. By default, records are never deleted. With `{"cleanup_policy": "compact"}`, only
            the latest record for each key is kept. The directory remembers that policy, which cannot be
            changed back to `"delete"`.
        keep_dead_letters: Seconds to keep a dead letter. None keeps it until it is purged. If omitted, the
            queue uses the last value that it was given. If it has never been given one, dead letters are kept
            for 30 days, counting only days on which the queue is used, however briefly.
        files: A replacement file system, for tests that simulate disk failures.

    Returns:
        The open queue. Close it after use, or use it in a `with` block.

    Raises:
        DirectoryInUse: Another process, or another `Queue` in this process, has the directory open.
        UnsupportedFormat: A newer version of millpond created the queue.
        NotADataDirectory: The directory contains unrelated files, or its identity file is corrupt.
        InvalidConfig: An argument or setting is invalid, or conflicts with the existing queue.
        StorageFull: The disk is full.
        StorageFailed: The disk failed.

    Example:
        ```python
        from millpond import embedded

        with embedded.open("mail") as queue, queue.worker("mailer") as worker:
            queue.produce(b"ada", b"Welcome!")
            message = next(worker)
            print(message.key, message.value)
            message.ack()
        ```

        ```text
        b'ada' b'Welcome!'
        ```
    """
    check_retention(config or {})
    files, home = files or OsFiles(), Path(path).absolute()
    with suppress(MillpondError, OSError):  # opening the directory reports what is wrong with it
        if (stored := stored_settings(files, home)) is not None:
            config = {"cleanup_policy": stored.cleanup_policy, **(config or {})}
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
    return Queue(files, home, partitions, settings, letters_ms)
