"""Reads the logs in the data directories of stopped brokers, without changing them (rule 77).

`takeover` imports the logs that a `Survey` chooses. `stopped` only verifies logs, with `losses_of`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.errors import (
    CorruptBatch,
    DirectoryInUse,
    InvalidRequest,
    NotADataDirectory,
    StorageFailed,
    UnsupportedFormat,
)
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.cluster.surviving_logs import LogCopy, choose
from millpond_broker.core.cluster.takeover import ANY_PARTITION, Choices, Gap
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.metadata.member_log import on_disk
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.cluster_record import read_cluster_record
from millpond_broker.storage.directory import DataDirectory, partition_of
from millpond_broker.storage.files import Files
from millpond_broker.storage.importing import ForeignLog, finish_import
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.missing import describe_loss, open_log
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.overlay import Overlay
from millpond_broker.storage.recovery import corruptions
from millpond_broker.storage.set_aside import DAMAGED_JOURNAL, copies_in
from millpond_broker.system import Blocking

Logs = dict[tuple[bytes, int], TopicPartition]
"""The names of logs, by the id of their topic and their number."""


class Survivor:
    """The locked data directory of a stopped broker. All changes to it stay in the overlay `files`."""

    def __init__(self, files: Overlay, directory: DataDirectory, image: MetadataImage) -> None:
        """Raises OSError."""
        self.files: Final = files
        self.directory: Final = directory
        bound = (key for key, each in image.brokers.items() if each.directory_id == directory.directory_id)
        self.broker_id: Final = next(bound, None)
        self._inventory = Inventory(files, directory.path)

    @classmethod
    def open(cls, base: Files, path: Path, image: MetadataImage) -> Survivor:
        """Lock the directory of a broker of this cluster. The caller closes `directory`. Raises
        DirectoryInUse, InvalidRequest, NotADataDirectory, UnsupportedFormat, OSError.
        """
        files = Overlay(base)
        record = read_cluster_record(files, path)
        if record is None:
            reason = "no broker of a cluster has used it; name the directory that has the file identity"
            raise NotADataDirectory(path=str(path), reason=reason)
        if record.cluster_id != image.cluster_id:
            raise InvalidRequest(reason=f"{path} belongs to another cluster, {record.cluster_id.hex()}")
        try:
            directory = DataDirectory.open(files, path, role="broker", new_id="")
        except DirectoryInUse:
            raise DirectoryInUse(path=str(path), holder="a running broker; stop it first") from None
        try:
            finish_import(files, directory)
            return cls(files, directory, image)
        except BaseException:  # releases the lock in every case; re-raised
            directory.close()
            raise

    def log(self, name: TopicPartition, topic_id: bytes) -> ForeignLog:
        """Return one of the directory's logs."""
        return ForeignLog(self.files, self.directory.log_directory(name, topic_id.hex()), self._inventory)

    def recover(self, name: TopicPartition, path: Path, loss: str | None) -> LogCopy:
        """Recover a log whose journal was replayed, and return its extent. `loss` is what verifying it has
        found. Raises OSError.
        """
        copy = partial(LogCopy, directory=str(self.directory.path), broker_id=self.broker_id)
        found = corruptions(self.files, path) if loss else ()
        damage = next((corruption for corruption in found if not corruption.is_torn), None)
        try:
            log, missing = open_log(self.files, self._inventory, path, name, LogOptions())
        except (CorruptBatch, StorageFailed, UnsupportedFormat) as error:
            return copy(epochs=LeaderEpochs(), loss=loss or f"cannot be opened: {error}", is_damaged=True)
        log.leave()
        if missing is not None and missing.lost.first_offset < missing.lost.next_offset:
            loss = loss or f"lacks records: those from offset {missing.lost.first_offset} on are missing"
        damage = damage or log.corruption
        if damage is not None:
            loss = loss or f"lacks records: {damage.reason}"
        checkpoint = Checkpoint.read(self.files, path) or Checkpoint()
        log_end = max(log.log_start, log.log_end)
        return copy(
            epochs=log.epochs,
            log_start=log.log_start,
            intact_end=log_end if damage is None else max(log.log_start, min(damage.offset, log_end)),
            log_end=log_end,
            compacted_to=log.compacted_to if checkpoint.may_have_gaps else 0,
            loss=loss,
            is_damaged=damage is not None or bool(log.hole_ends),
        )


class Survey:
    """The logs of several data directories, by partition. The directory that is read first wins ties."""

    def __init__(self, image: MetadataImage, disk: Blocking) -> None:
        self.image: Final = image
        self.broker_ids: Final[set[int | None]] = set()
        self.logs: Final[dict[LogCopy, ForeignLog]] = {}
        self.unknown: Final[set[str]] = set()
        """The partitions that the metadata do not have. They were deleted before, or created since."""
        self._disk = disk
        self._copies: dict[tuple[bytes, int], list[LogCopy]] = {
            (topic_id, number): []
            for topic_id, topic in image.topics.items()
            for number in range(len(topic.partitions))
        }
        self._real_paths: set[Path] = set()

    async def read(self, survivor: Survivor) -> None:
        """Replay a directory's journal, and verify and recover its logs. Raises InvalidRequest,
        StorageFailed.
        """
        files, directory = survivor.files, survivor.directory
        self.broker_ids.add(survivor.broker_id)
        logs = await on_disk(self._disk, directory, partial(logs_in, files, directory))
        gaps = await losses_of(files, directory, self._disk, self.image, logs)
        losses = {gap.place: gap.reason for gap in gaps}
        for place, name in logs.items():
            if place not in self._copies:
                self.unknown.add(f"{name.topic}-{name.partition}")
                continue
            topic_id, _ = place
            log = survivor.log(name, topic_id)
            # A symbolic link from another machine may lead to another broker's log on this one.
            if (real_path := log.path.resolve()) in self._real_paths:
                raise InvalidRequest(reason=f"{log.path} leads to {real_path}, which was read already")
            self._real_paths.add(real_path)
            loss = losses.get(place) or losses.get(ANY_PARTITION)
            copy = await on_disk(self._disk, directory, partial(survivor.recover, name, log.path, loss))
            self._copies[place].append(copy)
            self.logs[copy] = log

    def choices(self) -> Choices:
        """Return the log with which each partition continues."""
        return {
            (topic_id, number): choose(self.image.topics[topic_id].partitions[number], copies)
            for (topic_id, number), copies in self._copies.items()
        }


def check_paths(files: Files, own: Path, others: Sequence[Path]) -> None:
    """Check the directories of a takeover before any is opened or created. Raises NotADataDirectory,
    InvalidRequest, OSError.
    """
    named = {own.resolve(): "is this broker's own directory; leave it out of --with"}
    for path in own, *others:
        if not files.exists(path):
            raise NotADataDirectory(path=str(path), reason="it does not exist")
        if not files.list(path):
            raise NotADataDirectory(path=str(path), reason="it is empty; check that the disk is mounted")
    for path in others:
        if (real_path := path.resolve()) in named:
            raise InvalidRequest(reason=f"{path} {named[real_path]}")
        named[real_path] = "is named twice in --with"


def logs_in(files: Files, directory: DataDirectory) -> Logs:
    """Return the logs on the disk. Raises OSError."""
    names = filter(None, map(partition_of, files.list(directory.partitions)))
    return {(bytes.fromhex(topic_id), name.partition): name for name, topic_id in names}


async def losses_of(
    files: Files, directory: DataDirectory, disk: Blocking, image: MetadataImage, logs: Logs
) -> list[Gap]:
    """Return the gaps found by verifying the logs of known topics. Logs are verified one after another, so
    that an interrupt need not wait for all of them. Raises StorageFailed.
    """
    journal = await on_disk(disk, directory, partial(Journal, files, directory))
    marks = await on_disk(disk, directory, partial(copies_in, files, directory.path))
    reason = "may lack the records of the last seconds before a crash: the journal was damaged"
    losses = [Gap("any partition", reason) for mark in marks if mark.name == DAMAGED_JOURNAL]

    def loss_of(log: Path) -> str | None:
        try:
            journal.release_to_open(log)
        except OSError as error:
            return f"those in the journal cannot be written back ({error})"
        return describe_loss(files, log)

    for (topic_id, number), name in logs.items():
        if topic_id in image.topics:
            read = partial(loss_of, directory.log_directory(name, topic_id.hex()))
            if (loss := await on_disk(disk, directory, read)) is not None:
                losses.append(Gap(f"{name.topic}-{number}", f"lacks records: {loss}", (topic_id, number)))
    return losses
