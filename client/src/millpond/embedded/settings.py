"""The settings of a queue: those it is opened with, and those that are stored beside its partitions."""

from __future__ import annotations

import math
import uuid
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, Literal

from millpond.wire.amounts import without_unit
from millpond.wire.errors import InvalidConfig, NotADataDirectory, StorageFailed, StorageFull
from millpond_broker.core.metadata.topic_config import NOTE, TopicConfig
from millpond_broker.core.queues.pending_dead_letters import RETENTION_MS
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import DISK_FULL, Files, descriptors_left

_DOCUMENT: Final = "queue"
WITHOUT_EFFECT: Final = frozenset(
    {
        "catch_up_rate",
        "compression",
        "has_grown",
        "idempotency_keys_max",
        "key_hash",
        "restoring",
        "schema",
        "split_keys",
        "timestamp_type",
        "unclean_election",
    }
)
"""Topic settings that are refused here."""

_FILES_BESIDE: Final = 8
"""Open files besides one per partition: the lock, files for group commits, the committed offsets, and files
that are read or written when the queue is opened.
"""


def parse_config(config: Mapping[str, str | int], flush: Literal["commit", "interval"]) -> TopicConfig:
    """Convert the arguments of `open` to topic settings. Raises InvalidConfig."""
    plain = {key: without_unit(key, it) if isinstance(it, str) else it for key, it in config.items()}
    settings = TopicConfig.parse(plain, base=TopicConfig(retention_ms=None))
    for key in (key for key in config if key in WITHOUT_EFFECT or key.startswith(NOTE)):
        raise InvalidConfig(key=key, reason="has no effect in an embedded queue")
    if "flush" in config:
        raise InvalidConfig(key="flush", reason="is an argument of open(), not a key of config")
    if flush == "commit" and "flush_interval_ms" in config:
        raise InvalidConfig(key="flush_interval_ms", reason="has no effect with flush='commit'")
    if flush not in ("commit", "interval"):
        raise InvalidConfig(key="flush", reason=f"must be 'commit' or 'interval', not {flush!r}")
    settings.check_together()
    return replace(settings, flush=flush)


def check_open_files(partitions: int) -> None:
    """Raise InvalidConfig if this process cannot open enough files for that many partitions.

    This is checked before anything is written, because the number of partitions cannot change later.
    """
    left = descriptors_left()
    if partitions + _FILES_BESIDE > left:
        raise InvalidConfig(
            key="partitions",
            reason=f"{partitions} partitions need {partitions} open files, but this process can open only"
            f" {max(0, left)} more; raise its limit (ulimit -n)",
        )


class Settings:
    """The settings that are stored with a queue."""

    def __init__(
        self,
        topic_id: str,
        partitions: int,
        flush: str,
        *,
        cleanup_policy: str = "delete",
        has_workers: bool = False,
        letters_expire_from: int | None = 0,
        letters_ms: float | None = RETENTION_MS,
        is_letters_ms_chosen: bool = False,
    ) -> None:
        self.topic_id = topic_id
        self.partitions = partitions
        self.flush = flush
        self.cleanup_policy = cleanup_policy
        """The policy with which the queue was last opened. Earlier versions do not store this."""
        self.has_workers = has_workers
        """Whether the queue has had a worker while not compacted. If so, it is never compacted (rule 34)."""
        self.letters_expire_from = letters_expire_from
        """The first dead letter that expires. Earlier ones were written by a version that kept dead letters
        for ever, and they stay until they are purged. None if all letters so far are of that kind.
        """
        self.letters_ms = letters_ms
        """How long dead letters are kept. None: until they are purged."""
        self.is_letters_ms_chosen = is_letters_ms_chosen
        """Whether a user has set `letters_ms`. Earlier versions do not store this."""

    @property
    def keeps_letters_by_default(self) -> bool:
        """Whether nobody has said how long dead letters are kept."""
        return self.letters_ms == RETENTION_MS and not self.is_letters_ms_chosen


def stored_settings(files: Files, path: Path) -> Settings | None:
    """Read the settings of the queue in this directory; None if there is none. Raises NotADataDirectory."""
    try:
        stored = read_document(files, path / _DOCUMENT, _DOCUMENT)
    except DocumentDamaged as error:
        raise NotADataDirectory(path=str(path), reason=str(error)) from None
    if stored is None:
        return None
    has_workers = stored.get("has_workers", False)
    return Settings(
        stored["topic_id"],
        stored["partitions"],
        stored["flush"],
        cleanup_policy=stored.get("cleanup_policy", "delete"),
        has_workers=has_workers,
        letters_expire_from=stored.get("letters_expire_from"),
        letters_ms=stored.get("letters_ms", RETENTION_MS),
        is_letters_ms_chosen=stored.get("is_letters_ms_chosen", False),
    )


def store_settings(files: Files, path: Path, settings: Settings) -> None:
    """Store the settings of a new queue, or of a copy."""
    write_document(files, path / _DOCUMENT, _DOCUMENT, vars(settings))


def note_workers(files: Files, path: Path, settings: Settings) -> None:
    """Set `has_workers` in the queue's stored settings. Raises StorageFull and StorageFailed."""
    if not settings.has_workers:
        _change(files, path, settings, has_workers=True)


def keep_cleanup_policy(files: Files, path: Path, settings: Settings, policy: str) -> None:
    """Store the cleanup policy. Raises InvalidConfig if it ends compaction, StorageFull and StorageFailed."""
    if policy == settings.cleanup_policy:
        return
    if policy == "delete":
        raise InvalidConfig(
            key="cleanup_policy",
            reason=f"this queue is a table ({settings.cleanup_policy!r}), and 'delete' would lose its keys;"
            " omit the setting",
        )
    _change(files, path, settings, cleanup_policy=policy)


def note_letters_expire(files: Files, path: Path, settings: Settings, offset: int) -> None:
    """Store `letters_expire_from`, unless it is known. Raises StorageFull and StorageFailed."""
    if settings.letters_expire_from is None:
        _change(files, path, settings, letters_expire_from=offset)


def keep_letters(files: Files, path: Path, settings: Settings, letters_ms: float) -> None:
    """Store how long dead letters are kept, which may be infinite. Raises StorageFull and StorageFailed."""
    stored = letters_ms if math.isfinite(letters_ms) else None
    if stored != settings.letters_ms or settings.keeps_letters_by_default:
        _change(files, path, settings, letters_ms=stored, is_letters_ms_chosen=True)


def _change(files: Files, path: Path, settings: Settings, **changes: object) -> None:
    try:
        write_document(files, path / _DOCUMENT, _DOCUMENT, vars(settings) | changes)
    except OSError as error:
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(path)) from error
        raise StorageFailed(path=str(path), reason=str(error)) from error
    vars(settings).update(changes)


def load_settings(files: Files, directory: DataDirectory, partitions: int | None, flush: str) -> Settings:
    """Load a queue's settings from its directory, or store them there if the queue is new.

    Raises InvalidConfig if the arguments differ from them, and NotADataDirectory if they are damaged or
    missing.
    """
    path = directory.path
    settings = stored_settings(files, path)
    if settings is None:
        if files.list(directory.partitions):  # settings are stored before the first partition is created
            raise NotADataDirectory(
                path=str(path), reason=f"its settings, the file {_DOCUMENT!r}, are missing"
            )
        settings = Settings(uuid.uuid4().hex, partitions or 4, flush)
        store_settings(files, path, settings)
    if partitions not in (None, settings.partitions):
        raise InvalidConfig(
            key="partitions",
            reason=f"this queue has {settings.partitions} partitions; pass that number or None",
        )
    if flush != settings.flush:
        raise InvalidConfig(
            key="flush", reason=f"this queue was created with {settings.flush!r}, which cannot change"
        )
    check_open_files(settings.partitions)
    return settings
