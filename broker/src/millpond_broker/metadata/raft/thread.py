"""The thread of a voter, so that heartbeats and votes are not delayed when the event loop is busy.

Other threads add calls to an inbox. In each iteration, the thread takes them, runs a tick, and reports: first
to the network, because other voters are waiting, and then to the event loop.

While the voter's thread waits, the thread of a link passes repeated heartbeats directly to the voter. Waking
the voter's thread for each would double the cost of an idle group. If the voter's thread is busy or hangs,
heartbeats wait in the inbox like any message.

`voter_group` owns the thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.apply import CommandResult, MetadataImage
from millpond_broker.core.metadata.outcomes import ProposeOutcome
from millpond_broker.metadata.log import CommittedEntry
from millpond_broker.metadata.raft.codec import BadMessage
from millpond_broker.metadata.raft.voter import Voter, VoterFailed
from millpond_broker.observe.logs import event
from millpond_broker.peers.voter_port import PeerIdentity, PeerLinks

_log: Final = logging.getLogger(__name__)

INBOX_BYTES_MAX: Final = 64 << 20
"""The limit for waiting messages from one peer: twice the limit of its link. A peer that sends more is
disconnected."""
INBOX_MESSAGES_MAX: Final = 10_000
"""The limit for the number of waiting messages from one peer, in case they are small."""
STOP_SECONDS_MAX: Final = 30.0
"""How long to wait for the current iteration when the thread is stopped."""
HAND_OVER_BACKOFF: Final = Backoff.fixed(0.02)
"""The pause between attempts to hand over leadership, while the next leader is catching up."""
MESSAGES_PER_TURN: Final = 256
"""The number of messages that are processed before the timers are checked again."""


@dataclass(frozen=True, slots=True)
class Progress:
    """What one iteration of the voter's thread reports to the event loop. The image contains all entries and
    outcomes.
    """

    image: MetadataImage
    image_term: int
    """The term of the last applied entry."""
    entries: tuple[CommittedEntry, ...]
    """The entries that were applied in this iteration, in order."""
    installed_index: int
    """The index up to which entries were installed with a snapshot, and not reported individually."""
    term: int
    """The term in which this voter leads, or 0."""
    leader: int | None
    outcomes: tuple[tuple[Callable[[ProposeOutcome], None], ProposeOutcome], ...]
    """Callbacks with their outcomes, to be called last."""


@dataclass(slots=True)
class _PeerBacklog:
    """The number and total size of one peer's messages in the inbox."""

    messages: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _Inbox:
    """The queue of calls that other threads have passed to the voter's thread. Guarded by the lock of
    `ready`.
    """

    ready: threading.Condition = field(default_factory=threading.Condition)
    calls: deque[Callable[[], object]] = field(default_factory=deque)
    by_peer: dict[int, _PeerBacklog] = field(default_factory=dict)
    stopping: bool = False
    is_awaited: bool = False
    """Whether the voter's thread is waiting. Another thread that holds the lock may then use the voter."""


class VoterThread:
    """Runs a Raft voter on its own thread, until it is stopped or fails. Implements `PeerEvents` for its
    links.
    """

    def __init__(
        self, make_voter: Callable[[Callable[[CommittedEntry, CommandResult], None]], Voter]
    ) -> None:
        """`make_voter` receives the callback for applied entries. Its errors are raised."""
        self._inbox = _Inbox()
        self._entries: list[CommittedEntry] = []
        self._voter = make_voter(lambda entry, _result: self._entries.append(entry))
        self._links: PeerLinks | None = None
        self._linked: dict[int, str] = {}  # by peer: the address to which `_links` connects
        self._on_progress: Callable[[Progress], None] = lambda _: None
        self._on_failed: Callable[[Exception], None] = lambda _: None
        self._outcomes: list[tuple[Callable[[ProposeOutcome], None], ProposeOutcome]] = []
        # What the last `Progress` has said.
        self._reported_image = self._voter.image
        self._reported_term = 0
        self._reported_leader: int | None = None
        self._thread = threading.Thread(target=self._run, name="metadata voter", daemon=True)

    @property
    def start_image(self) -> tuple[MetadataImage, int]:
        """The image before the start, and the term of its last entry."""
        return self._voter.image, self._voter.image_term

    @property
    def stored_from(self) -> int:
        """As `Store.stored_from`."""
        return self._voter.stored_from

    def start(
        self,
        links: PeerLinks,
        *,
        on_progress: Callable[[Progress], None],
        on_failed: Callable[[Exception], None],
    ) -> None:
        """Start the thread with links that notify this object. `on_progress` is called on the thread, in
        order, and must not block; `on_failed` is called once if the voter fails.
        """
        self._links = links
        self._on_progress = on_progress
        self._on_failed = on_failed
        self._thread.start()

    def stop(self, hand_over_seconds: float) -> None:
        """Try to let another voter lead for up to `hand_over_seconds`, and end the thread in an orderly way.
        Blocks. The caller closes the links.
        """
        if self._thread.ident is None:  # it was never started
            self._voter.close()
            return
        give_up_at = time.monotonic() + hand_over_seconds
        others = self._voter.voters.keys() - {self._voter.identity().broker_id}
        while others and self._voter.is_leader:
            if not self._thread.is_alive() or time.monotonic() >= give_up_at:
                break
            self.call(self._voter.transfer_leadership)
            time.sleep(HAND_OVER_BACKOFF.fixed_s)
        with self._inbox.ready:
            self._inbox.stopping = True
            self._inbox.ready.notify()
        self._thread.join(STOP_SECONDS_MAX)
        if self._thread.is_alive():  # the disk hangs; a daemon thread does not keep the process alive
            event(_log, logging.ERROR, "metadata_voter_hangs")

    # --- on any thread ------------------------------------------------------------------------------------

    def propose(self, data: bytes, done: Callable[[ProposeOutcome], None]) -> None:
        """Propose as `Voter.propose`; `done` is passed on with `Progress`. The caller limits the number of
        proposals.
        """
        self.call(lambda: self._voter.propose(data, lambda outcome: self._outcomes.append((done, outcome))))

    def hand_over(self) -> None:
        """Transfer Raft leadership to another voter, if this one leads. There is only one attempt, which may
        fail.
        """
        self.call(self._voter.transfer_leadership)

    def call(self, call: Callable[[], object]) -> None:
        """Run a function on the thread, in the order of the calls, unless it has ended."""
        with self._inbox.ready:
            self._inbox.calls.append(call)
            self._inbox.ready.notify()

    # --- `PeerEvents` -------------------------------------------------------------------------------------

    def identity(self) -> PeerIdentity:
        return self._voter.identity()

    def admit(self, peer: PeerIdentity) -> str | None:
        return self._voter.admit(peer)

    def on_connected(self, broker_id: int) -> None:
        self.call(lambda: self._voter.peer_connected(broker_id))

    def on_disconnected(self, broker_id: int) -> None:
        self.call(lambda: self._voter.peer_disconnected(broker_id))

    def on_message(self, broker_id: int, message: bytes) -> bool:
        inbox = self._inbox
        with inbox.ready:
            is_voter_idle = inbox.is_awaited and not inbox.calls
            if is_voter_idle and self._voter.receive_repeat(broker_id, message):
                self._send_messages()
                return True
            waiting = inbox.by_peer.setdefault(broker_id, _PeerBacklog())
            if waiting.messages >= INBOX_MESSAGES_MAX or waiting.size_bytes > INBOX_BYTES_MAX:
                return False
            waiting.messages += 1
            waiting.size_bytes += len(message)
            inbox.calls.append(lambda: self._receive_message(broker_id, message))
            inbox.ready.notify()
        return True

    # --- on the voter's thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._run_iteration():
                pass
            self._voter.close()
            self._report_progress()
        except Exception as error:  # the top level of the thread: reported, since the process must end
            self._voter.abandon()
            self._report_progress()
            if not isinstance(error, VoterFailed):
                event(_log, logging.CRITICAL, "metadata_voter_failed", error=error)
            self._on_failed(error)

    def _run_iteration(self) -> bool:
        """Process the inbox and run one tick. Return False if it was the last iteration."""
        inbox = self._inbox
        idle_seconds = self._voter.idle_seconds
        with inbox.ready:
            if not inbox.calls and not inbox.stopping:
                inbox.is_awaited = True
                inbox.ready.wait(idle_seconds)
                inbox.is_awaited = False
            calls = [inbox.calls.popleft() for _ in range(min(len(inbox.calls), MESSAGES_PER_TURN))]
            stopping = inbox.stopping
        for call in calls:
            call()
        self._voter.tick()
        self._send_outgoing()
        self._report_progress()
        return not stopping

    def _receive_message(self, peer: int, message: bytes) -> None:
        with self._inbox.ready:
            waiting = self._inbox.by_peer[peer]
            waiting.messages -= 1
            waiting.size_bytes -= len(message)
        try:
            self._voter.receive(peer, message)
        except BadMessage as error:  # from another version or a faulty peer: ignored like a lost message
            event(_log, logging.WARNING, "bad_message_of_voter", peer=peer, error=str(error))

    def _send_outgoing(self) -> None:
        """Bring the links in line with the voter's peers, and send its messages."""
        links = self._links
        assert links is not None, "`start` has set the links"
        wanted = self._voter.peer_addresses
        if wanted != self._linked:
            for peer in self._linked.keys() - wanted.keys():
                links.disconnect(peer)
                self._voter.peer_disconnected(peer)
            for peer, address in wanted.items():
                if self._linked.get(peer) != address:
                    links.connect(peer, address)
            self._linked = wanted
        self._send_messages()

    def _send_messages(self) -> None:
        assert self._links is not None, "`start` has set the links"
        by_peer: dict[int, list[bytes]] = {}
        for peer, message in self._voter.take_outgoing():
            by_peer.setdefault(peer, []).append(message)
        for peer, messages in by_peer.items():
            self._links.send(peer, messages)

    def _report_progress(self) -> None:
        """Pass a `Progress` to `on_progress`, unless nothing has changed."""
        voter = self._voter
        image = voter.image
        term = voter.term
        leader = voter.leader
        has_same_leadership = term == self._reported_term and leader == self._reported_leader
        is_state_reported = image is self._reported_image and has_same_leadership
        if is_state_reported and not (self._outcomes or self._entries):
            return
        entries = tuple(self._entries)
        self._entries.clear()
        outcomes = tuple(self._outcomes)
        self._outcomes = []
        self._reported_image = image
        self._reported_term = term
        self._reported_leader = leader
        self._on_progress(
            Progress(image, voter.image_term, entries, voter.installed_index, term, leader, outcomes)
        )
