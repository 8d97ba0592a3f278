"""The metadata log of a cluster with several voters, which connects a voter on its own thread to the event
loop.

A voter proposes commands only while it leads; other brokers send theirs to the leader. Applied commands are
passed to the event loop in the order of the log, and outcomes after them.

`cluster_setup` opens this log for `member_log`.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Final

from millpond.wire.errors import BrokerNotReady, OperationTimeout
from millpond_broker.core.metadata.commands import Barrier, Envelope
from millpond_broker.core.metadata.outcomes import Ok, Unknown
from millpond_broker.metadata.command_codec import encode_snapshot
from millpond_broker.metadata.log import PROPOSALS_IN_FLIGHT_MAX, CommittedEntry, MetadataLogFailed
from millpond_broker.metadata.raft.library import clock
from millpond_broker.metadata.raft.thread import Progress, VoterThread
from millpond_broker.metadata.raft.voter import Voter, VoterFailed, VoterOptions
from millpond_broker.metadata.raft_log import BeforeAppend
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store, was_written_before
from millpond_broker.metadata.voter_base import (
    PendingOutcome,
    RunBlocking,
    VoterLogBase,
    settle,
    storage_errors,
)
from millpond_broker.peers.voter_port import PeerEvents, PeerLinks
from millpond_broker.platforms import booted_ms
from millpond_broker.storage.files import Files

BARRIER_SECONDS_MAX: Final = 10.0
"""The time-out of one barrier, independent of how long its callers wait."""


@dataclass(frozen=True, kw_only=True)
class GroupOptions:
    """The limits and timing of a metadata log that several voters replicate."""

    voter: VoterOptions = field(default_factory=VoterOptions)
    in_flight_max: int = PROPOSALS_IN_FLIGHT_MAX
    committed_kept: int = 4096
    """How many entries are kept in memory for brokers that follow the log. Older ones are sent as a
    snapshot."""
    hand_over_seconds: float = 1.0
    """How long a stopping broker waits for another voter to lead."""


class GroupMetadataLog(VoterLogBase):
    """The `MetadataLog` of one of several voters, replicated with Raft. Created by `open`."""

    _FIRST_STEP = "sent"

    def __init__(
        self,
        thread: VoterThread,
        links: PeerLinks,
        proposer: bytes,
        *,
        run_blocking: RunBlocking,
        options: GroupOptions,
    ) -> None:
        image, self._image_term = thread.start_image
        super().__init__(image, proposer, options.in_flight_max)
        self._thread = thread
        self._links = links
        self._run_blocking = run_blocking
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._term = 0
        self._leader: int | None = None
        self._waiting: set[PendingOutcome] = set()  # at most in_flight_max
        self._committed: deque[CommittedEntry] = deque(maxlen=options.committed_kept)
        """The latest applied entries, for observers."""
        self._committed_from = self._image.version + 1
        """`_committed` has every applied command from this index on."""
        self._barrier_waiters: list[asyncio.Future[int]] = []
        self._barriers: asyncio.Task[None] | None = None

    @classmethod
    async def open(
        cls,
        files: Files,
        directory: Path,
        *,
        broker_id: int,
        directory_id: str,
        new_id: Callable[[], bytes],
        run_blocking: RunBlocking,
        make_links: Callable[[PeerEvents], PeerLinks],
        configured: Mapping[int, str],
        address: str = "",
        was_added: bool = False,
        is_moving: bool = False,
        options: GroupOptions | None = None,
        before_append: BeforeAppend | None = None,
    ) -> GroupMetadataLog:
        """Open the log in the formatted directory `<directory>/metadata`. The voter connects to the others at
        once, and may become the leader.

        `make_links` receives the object to notify; the links are closed together with the log. `configured`
        has the host:port of each voter by broker id, which is used until the log has the addresses. `address`
        is that of this voter, which is not in the log if it was the only one. For `was_added` and
        `is_moving`, see `Voter`.

        Raises NotADataDirectory, StorageFailed, StorageFull, UnsupportedFormat, and the errors of
        `make_links`.
        """
        options = options or GroupOptions()

        def make_voter(on_applied: Callable[..., None]) -> Voter:
            has_rebooted = was_written_before(files, directory, booted_ms())
            store = Store.open(files, directory)
            store.raft_log.before_append = before_append
            try:
                return Voter(
                    store,
                    broker_id=broker_id,
                    directory_id=directory_id,
                    now=clock,
                    random=random.Random(),  # noqa: S311 - only for timers
                    options=options.voter,
                    configured=configured,
                    address=address,
                    was_added=was_added,
                    has_rebooted=has_rebooted,
                    is_moving=is_moving,
                    on_applied=on_applied,
                )
            except BaseException:  # closes the descriptor in every case; re-raised
                store.raft_log.abandon()
                raise

        made: list[tuple[VoterThread, PeerLinks]] = []  # kept here to be closed after a cancellation

        @storage_errors(directory, VoterFailed)
        def make() -> tuple[VoterThread, PeerLinks]:
            thread = VoterThread(make_voter)
            try:
                made.append((thread, make_links(thread)))
            except BaseException:  # closes the files in every case; re-raised
                thread.stop(0)
                raise
            return made[0]

        try:
            thread, links = await run_blocking(make)
        except BaseException:  # cancelled, or failed after the links were created; re-raised
            for thread, links in made:
                links.close()
                thread.stop(0)
            raise
        self = cls(thread, links, new_id(), run_blocking=run_blocking, options=options)
        thread.start(links, on_progress=self._forward_progress, on_failed=self._forward_failure)
        return self

    # --- interface --------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._term

    @property
    def leader(self) -> int | None:
        """The leader of the voters as far as this one knows, to which proposals are sent."""
        return self._leader

    async def barrier(self, timeout: float) -> int:
        """Return a version that includes everything committed before the call. Callers that arrive while a
        barrier is in progress share the next one.
        """
        if self._failure is not None:
            raise MetadataLogFailed(str(self._failure))
        waiter: asyncio.Future[int] = self._loop.create_future()
        self._barrier_waiters.append(waiter)
        if self._barriers is None or self._barriers.done():
            # This object owns the task: `close` awaits it.
            self._barriers = asyncio.Task(self._run_barriers(), name="metadata barriers")
        try:
            async with asyncio.timeout(timeout):
                return await waiter
        except TimeoutError:
            raise OperationTimeout(what="barrier", timeout=timeout) from None

    @property
    def stored_from(self) -> int:
        return self._thread.stored_from

    def committed(self, from_index: int) -> Iterator[CommittedEntry]:
        if from_index < self._committed_from:
            raise LookupError(f"entries begin at {self._committed_from}, not {from_index}")
        newest_first = takewhile(lambda entry: entry.index >= from_index, reversed(self._committed))
        return reversed(list(newest_first))

    def snapshot(self) -> Snapshot:
        return Snapshot(self._image.version, self._image_term, encode_snapshot(self._image))

    def hand_over(self) -> None:
        """Try to transfer Raft leadership. Does nothing unless this voter leads and another can take over."""
        self._thread.hand_over()

    async def close(self) -> None:
        """Try to transfer leadership, then stop the voter's thread and close its files and links."""
        if self._closing:
            return
        self._closing = True

        def stop() -> None:
            self._thread.stop(self._options.hand_over_seconds)
            self._links.close()

        await self._run_blocking(stop)
        await asyncio.sleep(0)  # lets the last results of the thread be processed
        self._settle_waiting_as_unknown("the metadata log is closed")
        if self._barriers is not None:
            await asyncio.wait([self._barriers])

    # --- on the event loop --------------------------------------------------------------------------------

    def _submit(self, envelope: Envelope, data: bytes, outcome: PendingOutcome) -> None:
        self._waiting.add(outcome)
        outcome.add_done_callback(self._waiting.discard)
        self._thread.propose(data, lambda result: settle(outcome, result))

    def _withdraw(self, outcome: PendingOutcome) -> bool:
        return False  # the voter's thread has the proposal

    async def _run_barriers(self) -> None:
        """Propose one barrier after another, each for the callers that were waiting when it began."""
        while self._barrier_waiters:
            waiters = self._barrier_waiters
            self._barrier_waiters = []
            outcome = await self.propose(Barrier(), BARRIER_SECONDS_MAX)
            for waiter in waiters:
                if waiter.done():
                    continue
                if isinstance(outcome, Ok):
                    waiter.set_result(outcome.index)
                else:
                    waiter.set_exception(BrokerNotReady(reason=f"no barrier: {outcome.reason}"))

    def _apply_progress(self, progress: Progress) -> None:
        """Process the results of the voter's thread: first everything that is visible, then the outcomes."""
        self._image = progress.image
        self._image_term = progress.image_term
        self._term = progress.term
        self._leader = progress.leader
        if progress.installed_index >= self._committed_from:  # a snapshot has skipped entries
            self._committed.clear()
            self._committed_from = progress.installed_index + 1
        for entry in progress.entries:
            if entry.index >= self._committed_from:
                if len(self._committed) == self._options.committed_kept:
                    self._committed_from = self._committed[0].index + 1
                self._committed.append(entry)
        self._watchers.notify(self._image)
        for done, outcome in progress.outcomes:
            done(outcome)

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._term = 0
        self._settle_waiting_as_unknown(f"the metadata log failed: {error}")
        self._has_failed.set()

    def _settle_waiting_as_unknown(self, reason: str) -> None:
        for outcome in list(self._waiting):
            settle(outcome, Unknown(reason))

    # --- on the voter's thread ----------------------------------------------------------------------------

    def _forward_progress(self, progress: Progress) -> None:
        with suppress(RuntimeError):  # the event loop is closed, so nothing waits for it
            self._loop.call_soon_threadsafe(self._apply_progress, progress)

    def _forward_failure(self, error: Exception) -> None:
        with suppress(RuntimeError):  # as above
            self._loop.call_soon_threadsafe(self._fail, error)
