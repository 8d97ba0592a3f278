"""Moves a voter, together with a majority, to the new addresses in its configuration (rule 78).

<data directory>/moving      document: the addresses from before the move; exists only during a move

`cluster_setup.py` calls `move_if_needed` before the broker opens its metadata. So neither clients nor other
parts of the broker ever see the earlier addresses.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.errors import InvalidConfig, NotADataDirectory
from millpond_broker.core.cluster.move import Move, stored_addresses
from millpond_broker.core.metadata.commands import AddVoter
from millpond_broker.metadata.command_codec import decode
from millpond_broker.metadata.log import MetadataLog
from millpond_broker.metadata.member_log import OpenVoter
from millpond_broker.metadata.single_voter import replayed
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import FIRST_COMMAND_INDEX, Store, is_formatted
from millpond_broker.metadata.voter_base import storage_errors
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import BootstrapQuery, BootstrapReply
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once
from millpond_broker.storage.cluster_record import DirectoryRole, read_cluster_record
from millpond_broker.storage.document import DocumentDamaged, read_document, write_document
from millpond_broker.storage.files import Files
from millpond_broker.storage.overlay import Overlay

_log: Final = logging.getLogger(__name__)

MOVING: Final = "moving"
POLL_SECONDS: Final = 0.25
REQUEST_SECONDS_MAX: Final = 2.0
"""The timeout of one query or proposal. It is repeated until the move ends."""
LOG_SECONDS: Final = 10.0
"""How often the log repeats that the move waits for other voters."""


def plan_move(files: Files, directory: Path, broker_id: int, configured: Mapping[int, str]) -> Move | None:
    """Return the move that this voter has to make, or None. The decision is durable when this returns.

    Raises InvalidConfig if a move has begun and the configuration no longer has its addresses.
    """
    record = read_cluster_record(files, directory)
    if not is_formatted(files, directory) or (record is not None and record.part is not DirectoryRole.VOTER):
        return None
    begun = read_document(files, directory / MOVING, MOVING)
    store = Store.open(Overlay(files), directory)  # opening writes, and rule 53 needs the log's last write
    with closing(store.raft_log):
        own = replayed(store, FIRST_COMMAND_INDEX).voters.get(broker_id)
        if begun is None and own is not None and own.address == configured[broker_id]:
            return None  # the usual start, which need not read the whole log
        image = replayed(store)
    earlier = stored_addresses(image) if begun is None else {int(key): it for key, it in begun.items()}
    move = Move(broker_id, earlier, configured)
    if len(earlier) > 1 and move.is_whole(image):
        write_document(files, directory / MOVING, MOVING, {str(key): it for key, it in earlier.items()})
        return move
    if begun is None:
        return None
    raise InvalidConfig(
        key="cluster.voters",
        reason="this voter has begun to move to new addresses, so it needs new addresses for itself and a"
        f" majority of the voters {sorted(image.voters)}. If it is not a copy, and only a minority has"
        f" started at new addresses, you can cancel the move by deleting {directory / MOVING}",
    )


def end_move(files: Files, directory: Path, snapshot: Snapshot | None) -> None:
    """Durably end a move. A `snapshot` from after it replaces the earlier log, so that no start and no other
    broker replays the earlier addresses.
    """
    if snapshot is not None:
        store = Store.open(files, directory)
        with closing(store.raft_log):
            if store.snapshot is not None and store.snapshot.last_index > snapshot.last_index:
                snapshot = store.snapshot
            store.compact(snapshot)
            store.raft_log.delete_to(snapshot.last_index + 1)
    files.unlink(directory / MOVING)
    files.sync_directory(directory)


async def move_if_needed(
    files: Files,
    directory: Path,
    broker_id: int,
    configured: Mapping[int, str],
    *,
    streams: PeerStreams,
    run_blocking: Callable[[Callable[[], Move | None]], Awaitable[Move | None]],
    open_voter: OpenVoter,
) -> None:
    """Return once this voter's metadata have no address from before a move. Like the bootstrap of a cluster,
    it waits for a majority without limit.

    Raises InvalidConfig, NotADataDirectory, StorageFailed, StorageFull, UnsupportedFormat.
    """
    guarded = storage_errors(directory, DocumentDamaged)
    # A second round is needed if the addresses have changed again during a move.
    while move := await run_blocking(partial(guarded(plan_move), files, directory, broker_id, configured)):
        changes = {str(key): f"{move.earlier.get(key, [''])[0]} -> {it}" for key, it in move.new.items()}
        event(_log, logging.WARNING, "cluster_moving", addresses=changes)
        snapshot = None
        if not await _runs_unmoved(streams, directory, move):
            log = await open_voter(move.new)
            try:
                snapshot = await _agree(log, move, partial(_runs_unmoved, streams, directory, move))
            finally:
                await log.close()
        await run_blocking(partial(guarded(end_move), files, directory, snapshot))
        if snapshot is None:
            event(_log, logging.INFO, "cluster_not_moved", reason="it is running at the new addresses")
            return
        event(_log, logging.INFO, "cluster_moved", without=sorted(move.earlier.keys() - move.new.keys()))


async def _agree(
    log: MetadataLog, move: Move, runs_unmoved: Callable[[], Awaitable[bool]]
) -> Snapshot | None:
    """Take part in Raft until the move is applied, and return a snapshot. Return None if there is no move."""
    loop = asyncio.get_running_loop()
    log_at = loop.time() + LOG_SECONDS
    while not move.is_recorded(log.image.voters.get(move.broker_id)):
        if await runs_unmoved():
            return None
        if log.term and not move.is_recorded(log.image.voters.get(move.broker_id)):
            await log.propose(move.command(), REQUEST_SECONDS_MAX)
        if loop.time() >= log_at:
            log_at = loop.time() + LOG_SECONDS
            event(
                _log,
                logging.WARNING,
                "cluster_move_waits",
                voters=[f"{key}@{it}" for key, it in sorted(move.new.items())],
            )
        with suppress(TimeoutError):
            await asyncio.wait_for(log.failed(), POLL_SECONDS)
    return log.snapshot()


async def _runs_unmoved(streams: PeerStreams, directory: Path, move: Move) -> bool:
    """Whether a new address leads to a running voter that knows of no move. The new addresses are then only
    other names for the same machines. Raises NotADataDirectory if this voter was removed.
    """

    async def ask(broker_id: int, address: str) -> object:
        with suppress(Unanswered):
            return await ask_once(
                streams, Target(broker_id, address), BootstrapQuery(()), REQUEST_SECONDS_MAX
            )
        return None

    others = {key: address for key, address in move.new.items() if key != move.broker_id}
    for reply in await asyncio.gather(*map(ask, others, others.values())):
        if isinstance(reply, BootstrapReply) and reply.without_you:
            reason = "this voter was removed from the cluster; start it with an empty directory"
            raise NotADataDirectory(path=str(directory), reason=reason)
        if isinstance(reply, BootstrapReply) and reply.first is not None:
            command = decode(reply.first).command
            return not (isinstance(command, AddVoter) and move.is_recorded(command.voter))
    return False
