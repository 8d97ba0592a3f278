"""Serves a copy of a stopped broker's data directory, so that `millpond backup --data-dir` can back it up.

The original directory is never written. The copy is taken over as with `--alone`, and loses all users, tokens
and rights. The broker that runs on it has no port for other brokers, listens on loopback, and accepts only
the token that it writes into the copy. It runs no background task that deletes or produces records
(`system.chore`). The backup gets the original metadata, and not those of the copy.

A copy that does not fit is refused, and an interrupted run starts over. The snapshot is incomplete if the
directory lacks partitions, or its replicas are behind or damaged.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.errors import (
    DirectoryInUse,
    InvalidRequest,
    MillpondError,
    NotADataDirectory,
    OperationTimeout,
    StorageFailed,
)
from millpond.wire.records.record import TopicPartition
from millpond_broker.access import admin_token
from millpond_broker.app import assemble
from millpond_broker.broker import LOGS_AT_ONCE, ROLE, Broker
from millpond_broker.cluster.survivors import Logs, logs_in, losses_of
from millpond_broker.cluster.takeover import take_over
from millpond_broker.config import load
from millpond_broker.core.cluster.internal_topics import is_internal
from millpond_broker.core.cluster.takeover import Gap, gaps
from millpond_broker.core.metadata.apply import EMPTY, MetadataImage
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.metadata.raft_log import RaftLogFailed
from millpond_broker.metadata.raft_log_records import RaftLogDamaged
from millpond_broker.metadata.single_voter import replayed
from millpond_broker.metadata.store import Store, is_formatted
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.platforms import raise_descriptor_limit
from millpond_broker.rpc.server import RpcOptions, RpcServer
from millpond_broker.storage.directory import LOCK, OF_FILE_SYSTEMS, DataDirectory
from millpond_broker.storage.files import Lock, OsFiles, ReadOnlyFiles
from millpond_broker.storage.importing import SPARE_BYTES, finish_import
from millpond_broker.system import DiskThread, IdleClock

HOST: Final = "127.0.0.1"
POLL_SECONDS: Final = 0.05
STOP_SECONDS_MAX: Final = 30.0
_LEFT_OUT: Final = OF_FILE_SYSTEMS | {LOCK, admin_token.FILE}
"""The names of the files and directories that are not copied."""


@dataclass(frozen=True, kw_only=True)
class ServedCopy:
    """The address and token of the broker that serves the copy, and the data that the copy lacks."""

    address: str
    token: str
    absent: list[TopicPartition]
    """Partitions of users' topics that the directory does not have."""
    doubts: list[tuple[str, str]]
    """What else may be missing, as pairs of a topic (empty for all topics) and a sentence."""
    is_secured: bool
    """Whether the original directory has an admin token file, which only a secured broker writes."""


@contextmanager
def _silence_log() -> Iterator[None]:
    """Silence the broker's log until the block ends: its events are about the copy, and would mislead."""
    logger = logging.getLogger(__package__)
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)


@asynccontextmanager
async def served_copy(
    path: Path, say: Callable[[str], None], seconds_max: float
) -> AsyncIterator[ServedCopy]:
    """Copy the directory, serve the copy in this process, and remove it. `say` shows a line to the user, and
    `seconds_max` limits each wait for the broker.

    Raises DirectoryInUse, NotADataDirectory, InvalidRequest if there is no room, OperationTimeout, OSError,
    and the errors that keep a broker from starting.
    """
    raise_descriptor_limit()
    if not is_formatted(OsFiles(), path):
        reason = "it has no metadata: only the directory of a single broker or of a voter can be read"
        raise NotADataDirectory(path=str(path), reason=reason)
    if _contains_temp_dir(path):
        raise InvalidRequest(reason="TMPDIR cannot be inside the data directory")
    with (
        _silence_log(),
        tempfile.TemporaryDirectory(prefix="millpond-backup-") as home,
        closing(DiskThread("copy")) as disk,
    ):
        copy = Path(home)
        lock = _keep_brokers_out(path)
        try:
            await _copy_directory(path, copy, disk, say)
        finally:
            lock.release()
        try:
            original, me, logs, directory = await disk.run(partial(_take_over, path, copy))
        except (RaftLogDamaged, RaftLogFailed) as error:
            raise StorageFailed(path=str(path), reason=str(error)) from None
        if len(original.brokers) > 1:
            say(f"what other brokers accepted after broker {me} had stopped or was cut off is not in {path}")
        losses = await losses_of(OsFiles(), directory, disk, original, logs)
        absent, doubts = _absent_and_doubtful(original, me, logs, losses)
        async with _run_broker(copy, me, original, seconds_max) as (broker, address):
            if not await _finish_transactions(broker, seconds_max):
                doubts.append(
                    ("", "some committed transactions could not be finished, and are there in part")
                )
            token = await disk.run((copy / admin_token.FILE).read_text)
            is_secured = await disk.run((path / admin_token.FILE).exists)
            yield ServedCopy(
                address=address, token=token.strip(), absent=absent, doubts=doubts, is_secured=is_secured
            )


# --- the copy ---------------------------------------------------------------------------------------------


def _contains_temp_dir(path: Path) -> bool:
    return Path(tempfile.gettempdir()).resolve().is_relative_to(path.resolve())


def _keep_brokers_out(path: Path) -> Lock:
    """Lock the data directory so that no broker can start in it, without writing to it. Raises
    DirectoryInUse.
    """
    try:
        return ReadOnlyFiles().lock(path / LOCK)
    except BlockingIOError:
        holder = "a broker; stop it, or back its cluster up without --data-dir"
        raise DirectoryInUse(path=str(path), holder=holder) from None


async def _copy_directory(path: Path, copy: Path, disk: DiskThread, say: Callable[[str], None]) -> None:
    """Copy one file after another, so that an interrupt need not wait for all of them."""
    found = await disk.run(lambda: dict(_walk_directory(path, Path())))
    size_bytes = sum(size or 0 for size in found.values())
    free_bytes = shutil.disk_usage(copy).free
    if size_bytes + SPARE_BYTES > free_bytes:
        raise InvalidRequest(
            reason=f"a copy of {path} needs {size_bytes + SPARE_BYTES:,} bytes, but {copy.parent} has only"
            f" {free_bytes:,} free; set TMPDIR to a directory with more room"
        )
    say(f"copying {size_bytes:,} bytes to {copy} for the time of the backup")
    for name, size in found.items():
        if size is None:
            await disk.run((copy / name).mkdir)
        else:
            await disk.run(partial(shutil.copyfile, path / name, copy / name))


def _walk_directory(root: Path, below: Path) -> Iterator[tuple[Path, int | None]]:
    """Yield the relative paths of files with their sizes, and of directories with None.

    Symbolic links are followed, so that the copy has no link that leads back into the original.
    """
    for entry in list(os.scandir(root / below)):
        if entry.name in _LEFT_OUT:
            continue
        if entry.is_dir():
            yield below / entry.name, None
            yield from _walk_directory(root, below / entry.name)
        else:
            yield below / entry.name, entry.stat().st_size


def _take_over(path: Path, copy: Path) -> tuple[MetadataImage, int, Logs, DataDirectory]:
    """Rewrite the metadata of the copy for a broker that runs alone.

    Return the original metadata, the id of the directory's broker, its logs, and the closed directory.
    """
    files = OsFiles()
    with (
        closing(DataDirectory.open(files, copy, role=ROLE, new_id=uuid.uuid4().hex)) as directory,
        closing((store := Store.open(files, copy)).raft_log),
    ):
        finish_import(files, directory)
        old = replayed(store)
        me = next(
            (key for key, its in old.brokers.items() if its.directory_id == directory.directory_id), None
        )
        if me is None:
            raise NotADataDirectory(path=str(path), reason="its metadata have no broker with this directory")
        voter = Voter(me, directory.directory_id)
        take_over(store, replace(old, access=EMPTY.access), voter, uuid.uuid4().bytes)
        return old, me, logs_in(files, directory), directory


def _absent_and_doubtful(
    image: MetadataImage, me: int, logs: Logs, losses: list[Gap]
) -> tuple[list[TopicPartition], list[tuple[str, str]]]:
    """Return the user partitions that the copy lacks, and warnings about other data that may be missing."""
    absent = []
    doubts = []
    for gap in (*gaps(image, me, logs), *losses):
        topic_id, number = gap.place
        topic = "" if not topic_id or is_internal(topic_id) else image.topics[topic_id].name
        if topic and gap.place not in logs:
            absent.append(TopicPartition(topic, number))
        else:
            doubts.append((topic, f"{gap.partition} {gap.reason}"))
    for (topic_id, _), name in logs.items():
        if topic_id not in image.topics:
            doubts.append(
                ("", f"{name.topic}-{name.partition} is left out: the metadata do not have its topic")
            )
    return absent, doubts


# --- its broker -------------------------------------------------------------------------------------------


@asynccontextmanager
async def _run_broker(
    copy: Path, me: int, original: MetadataImage, seconds_max: float
) -> AsyncIterator[tuple[Broker, str]]:
    """Run a broker on the copy until the block ends. Yield the broker and its address."""
    settings = {
        "broker.id": str(me),
        "broker.data_dir": str(copy),
        "broker.listen": f"{HOST}:0",
        "security.required": "true",
        "limits.scrub_bytes_per_second": "0",
        "limits.stop_timeout_ms": "0",
    }
    async with AsyncExitStack() as cleanup:
        broker = assemble(
            load(None, {}, settings),
            OsFiles(),
            metrics=BrokerMetrics(),
            original=original,
            syncs=cleanup.enter_context(closing(DiskThread("syncs"))),
            disk=cleanup.enter_context(closing(DiskThread("disk"))),
            logs=cleanup.enter_context(closing(DiskThread("logs", LOGS_AT_ONCE))),
            clock=IdleClock(),
            new_id=lambda: uuid.uuid4().bytes,
        )
        server = RpcServer(broker, RpcOptions(listen=f"{HOST}:0"))
        address = f"{HOST}:{await server.start()}"
        cleanup.push_async_callback(server.stop, 0)
        ready, stopping = asyncio.Event(), asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(broker.run(address, ready.set, stopping), name="broker")
            try:
                try:
                    await asyncio.wait_for(ready.wait(), seconds_max)
                except TimeoutError:
                    raise OperationTimeout(what="opening the copy", timeout=seconds_max) from None
                yield broker, address
            finally:
                stopping.set()
                await asyncio.wait([running], timeout=STOP_SECONDS_MAX)
                running.cancel()


async def _finish_transactions(broker: Broker, seconds_max: float) -> bool:
    """Wait until partitions, groups and queues know of every committed transaction, so that the backup has a
    transaction's offsets together with its records. Return False after `seconds_max`.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds_max):
            while True:
                with suppress(MillpondError):  # the coordinators are still loading
                    if not any(each.untold for each in await broker.transactions().list()):
                        return True
                await asyncio.sleep(POLL_SECONDS)
    return False
