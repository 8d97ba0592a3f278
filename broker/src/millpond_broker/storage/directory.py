"""A data directory: its identity, its layout, and a lock that keeps other processes out.

<directory>/identity        document: layout version, directory id, role, feature level, latest starts
<directory>/lock            locked while open
<directory>/cluster         document: the cluster to which it belongs, once that is known (`cluster_record`)
<directory>/pace            written only to time the disk, and never read (rule 54)
<directory>/uptime          document: when the broker has served (`uptime`)
<directory>/restored        created by an operator: an old copy may register (`cluster.starts`)
<directory>/partitions/     one directory for each partition log
<directory>/appends-<n>     the journal (`journal`)
<directory>/journal-ends    document: how far the journal's files were synced (`journal_ends`)
<directory>/import          document: a log that is being replaced by an imported one (`importing`)

A broker opens its directory in `broker`, and an embedded queue in `millpond.embedded._store`.
"""

from __future__ import annotations

import errno
import re
import threading
from pathlib import Path
from typing import Any, Final

from millpond.wire.errors import DirectoryInUse, NotADataDirectory, UnsupportedFormat
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files, Lock
from millpond_broker.storage.replacing import remove_outputs

LAYOUT: Final = 4
"""The latest version of the directory layout. Directories with a greater version are refused. An embedded
directory may have layout 3, which is read like LAYOUT_WITHOUT_JOURNAL.
"""
LAYOUT_WITH_FEATURE_LEVEL: Final = 4
"""The permanent layout of an identity that has the fields `feature_level` and `has_journal` (rule 74)."""
LAYOUT_WITH_JOURNAL: Final = 2
"""The layout from the journal's first record until a clean stop (rule 72)."""
LAYOUT_WITHOUT_JOURNAL: Final = 1
"""The layout of a directory whose logs are whole without a journal, so that earlier versions may open it."""
_IDENTITY: Final = "identity"
LOCK: Final = "lock"
_PARTITIONS: Final = "partitions"
_NOT_SUPPORTED: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS})
_NAME_BYTES_MAX: Final = 255
"""The limit for names of files and directories on Linux."""
_LOG_DIRECTORY: Final = re.compile(r"(.+)-([0-9]+)-([0-9a-f]{32})")
_OURS: Final = frozenset({_IDENTITY, _IDENTITY + ".new", LOCK, _PARTITIONS})
OF_FILE_SYSTEMS: Final = frozenset(
    "lost+found .snapshot .snapshots .zfs aquota.user aquota.group .autorelabel"
    " .DS_Store .DocumentRevisions-V100 .Spotlight-V100 .TemporaryItems .Trashes .fseventsd".split()
)
"""Names that the root directory of a new volume may contain, or that macOS puts into a directory. They are
left alone, and do not count as foreign files."""


class DataDirectory:
    """An open, locked data directory. `directory_id` is created once and identifies it permanently.

    `is_new` means that this start has created it, so nothing can be missing in it.
    """

    def __init__(self, path: Path, identity: dict[str, Any], lock: Lock, *, is_new: bool) -> None:
        self.path = path
        self.is_new = is_new
        self.directory_id: str = identity["directory_id"]
        self._identity = identity
        """The identity as it was last written successfully."""
        self._is_in_doubt = False
        """Whether a later write has failed, so that the disk may have either version."""
        self._changing = threading.Lock()
        """Guards changes of the identity, which the journal's and the voter's threads make."""
        self.partitions = path / _PARTITIONS
        self.pace = path / "pace"
        self._lock = lock

    @classmethod
    def open(cls, files: Files, path: Path, *, role: str, new_id: str) -> DataDirectory:
        """Lock the directory and check its identity. An empty or missing directory is initialized with
        `new_id`. A missing one is created private to its owner; an existing one keeps its permissions.

        `role` is the kind of program that owns the directory ("embedded" or "broker"); a directory with
        another role is refused. Raises DirectoryInUse, NotADataDirectory (foreign files, another role, a
        damaged identity, or a file system that cannot sync a directory) or UnsupportedFormat (a newer
        layout). The directory is not changed then.
        """
        _check_before_locking(files, path)
        if not files.exists(path):
            files.make_directory(path, 0o700)
            files.sync_directory(path.parent)
        try:
            lock = files.lock(path / LOCK)
        except BlockingIOError:
            raise DirectoryInUse(path=str(path), holder="another process or object") from None
        try:
            identity = _read_identity(files, path)
            is_new = identity is None
            if identity is None:
                identity = {"layout": LAYOUT_WITHOUT_JOURNAL, "directory_id": new_id, "role": role}
                if role == "broker":
                    identity["starts"] = []
                write_document(files, path / _IDENTITY, _IDENTITY, identity)
            if identity["role"] != role:
                raise NotADataDirectory(
                    path=str(path), reason=f"it has the role {identity['role']!r}, not {role!r}"
                )
            if not files.exists(path / _PARTITIONS):
                files.make_directory(path / _PARTITIONS)
                files.sync_directory(path)
        except BaseException:  # releases the lock in every case; re-raised
            lock.release()
            raise
        return cls(path, identity, lock, is_new=is_new)

    @property
    def may_have_journal(self) -> bool:
        """False if no journal was used since the last clean stop, by any version."""
        identity = self._identity
        return bool(identity.get("has_journal", identity["layout"] != LAYOUT_WITHOUT_JOURNAL))

    @property
    def feature_level(self) -> int:
        """The feature level that a version needs to open this directory; 0 if none is recorded."""
        return int(self._identity.get("feature_level", 0))

    @property
    def starts(self) -> list[str] | None:
        """The broker's latest starts that may have registered (rule 83), the oldest first. None if a release
        that did not record them created the directory, and none has been recorded since.
        """
        starts: list[str] | None = self._identity.get("starts")
        return starts

    def note_starts(self, files: Files, starts: list[str]) -> None:
        """Durably replace `starts`. Raises OSError."""
        with self._changing:
            self._update(files, starts=starts)

    def note_feature_level(self, files: Files, level: int) -> None:
        """Durably and permanently shut out the versions that do not support a level. Raises OSError."""
        with self._changing:
            self._update(
                files,
                layout=LAYOUT_WITH_FEATURE_LEVEL,
                feature_level=max(level, self.feature_level),
                has_journal=self.may_have_journal,
            )

    def note_journal(self, files: Files, *, is_used: bool) -> None:
        """Durably shut out the versions that would ignore a journal, or let them in again. Raises OSError."""
        with self._changing:
            if self.feature_level:
                self._update(files, has_journal=is_used)
            else:
                self._update(files, layout=LAYOUT_WITH_JOURNAL if is_used else LAYOUT_WITHOUT_JOURNAL)

    def _update(self, files: Files, **fields: object) -> None:
        wanted = self._identity | fields
        if self._is_in_doubt or wanted != self._identity:
            self._is_in_doubt = True
            write_document(files, self.path / _IDENTITY, _IDENTITY, wanted)
            self._identity = wanted
            self._is_in_doubt = False

    def log_directory(self, partition: TopicPartition, topic_id: str) -> Path:
        """Return the directory of a partition's log. The topic id distinguishes a topic from a deleted one of
        the same name.

        A topic name that would make the directory name too long is shortened and ends in `~`, which no topic
        name does.
        """
        number_and_id = f"-{partition.partition}-{topic_id}"
        room = _NAME_BYTES_MAX - len(number_and_id)
        topic = partition.topic
        if len(topic) > room:
            topic = topic[: room - 1] + "~"
        return self.partitions / (topic + number_and_id)

    def close(self) -> None:
        """Unlock the directory. Must be called last, because another process may open it at once."""
        self._lock.release()


def partition_of(log_directory: str) -> tuple[TopicPartition, str] | None:
    """Return the partition and the topic id in the name of a log directory; None if it is not such a name. A
    long topic name is returned in its shortened form.
    """
    match = _LOG_DIRECTORY.fullmatch(log_directory)
    if match is None:
        return None
    topic, number, topic_id = match.groups()
    return TopicPartition(topic, int(number)), topic_id


def remove_log(files: Files, log_directory: Path) -> None:
    """Delete a closed log durably. After a crash, call it again."""
    remove_outputs(files, log_directory)
    for name in files.list(log_directory):
        files.unlink(log_directory / name)
    files.remove_directory(log_directory)
    files.sync_directory(log_directory.parent)


def refuse_new_inside_another(files: Files, path: Path, *, role: str) -> None:
    """Raise NotADataDirectory if `path` would become a new data directory inside an existing one of this
    role. Its broker would begin an empty cluster, as if the data were lost. `path` is absolute.
    """
    try:
        if files.exists(path / _IDENTITY):
            return
    except OSError:  # opening the directory reports it
        return
    for outer in path.parents:
        try:
            identity = read_document(files, outer / _IDENTITY, _IDENTITY)
        except (OSError, DocumentDamaged):  # another program's file of that name
            continue
        if identity is not None and identity["role"] == role:
            reason = (
                f"it would be a new one inside the data directory {outer}; "
                f"to keep that data, use {outer} itself, and for another broker, a directory beside it"
            )
            raise NotADataDirectory(path=str(path), reason=reason)


def _check_before_locking(files: Files, path: Path) -> None:
    """Refuse a foreign directory before a lock file is created in it."""
    if not files.exists(path):
        if not files.exists(path.parent):
            raise NotADataDirectory(path=str(path), reason=f"its parent {path.parent} does not exist")
        _check_directory_sync(files, path, path.parent)
        return
    try:
        names = set(files.list(path))
    except NotADirectoryError:
        raise NotADataDirectory(path=str(path), reason="it is a file") from None
    foreign = names - _OURS - OF_FILE_SYSTEMS
    if foreign and _IDENTITY not in names:
        raise NotADataDirectory(path=str(path), reason=f"it contains other files, such as {min(foreign)!r}")
    _read_identity(files, path)  # raises for a damaged identity or a newer layout
    _check_directory_sync(files, path, path)


def _check_directory_sync(files: Files, path: Path, existing: Path) -> None:
    """Refuse file systems that cannot sync a directory, such as some network shares: new files would not be
    durable.
    """
    try:
        files.sync_directory(existing)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        reason = f"its file system cannot sync a directory ({error.strerror}); use a local disk"
        raise NotADataDirectory(path=str(path), reason=reason) from error


def _read_identity(files: Files, path: Path) -> dict[str, Any] | None:
    try:
        identity = read_document(files, path / _IDENTITY, _IDENTITY)
    except DocumentDamaged as error:
        raise NotADataDirectory(path=str(path), reason=str(error)) from None
    for field, supported in ("layout", LAYOUT), ("feature_level", FEATURE_LEVEL):
        if identity is not None and identity.get(field, 0) > supported:
            found = f"{field.replace('_', ' ')} {identity[field]}"
            newer = f"{path} has {found}, but this version supports only up to {supported}"
            raise UnsupportedFormat(what=f"{newer}; use a newer millpond")
    return identity
