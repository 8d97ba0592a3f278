"""One voter of the metadata: it processes messages and time-outs, and returns messages and outcomes.

The voter has no thread, clock, socket or randomness of its own. Its methods are called one at a time, in a
cycle:

1. The inputs: `receive`, `propose`, `peer_connected` and others.
2. `tick`: the library decides, committed entries are applied, and one sync makes everything durable that the
   outgoing messages rely on (rule 37).
3. `take_outgoing`.

Between two cycles, `receive_repeat` takes the heartbeats of an idle group. `thread` drives the cycle in a
broker, and `tests/sim/raft` in simulations.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond.wire.errors import NotADataDirectory, StorageFull
from millpond_broker.core.metadata.apply import EMPTY, CommandResult, MetadataImage, apply
from millpond_broker.core.metadata.brokers import without_left_behind
from millpond_broker.core.metadata.commands import AddVoter, InitCluster
from millpond_broker.core.metadata.commands import Voter as VoterRecord
from millpond_broker.core.metadata.image import UNKNOWN_ADDRESS
from millpond_broker.core.metadata.outcomes import ProposeOutcome
from millpond_broker.metadata.command_codec import decode, decode_snapshot
from millpond_broker.metadata.log import CommittedEntry
from millpond_broker.metadata.raft import codec
from millpond_broker.metadata.raft.compaction import Compaction, CompactionOptions
from millpond_broker.metadata.raft.guards import Guards
from millpond_broker.metadata.raft.held_messages import HeldMessages
from millpond_broker.metadata.raft.library import Library, Timing
from millpond_broker.metadata.raft.log_view import LogView
from millpond_broker.metadata.raft.messages import (
    Address,
    Appended,
    AppendEntries,
    InstallSnapshot,
    Message,
    NewerTerm,
    PreVote,
    PreVoted,
    RequestVote,
    TimeoutNow,
    Vote,
)
from millpond_broker.metadata.raft.pre_vote import Elections
from millpond_broker.metadata.raft.proposals import Proposals
from millpond_broker.metadata.raft_log import EntryKind
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import FIRST_COMMAND_INDEX, Store
from millpond_broker.observe.logs import event
from millpond_broker.peers.voter_port import PeerIdentity
from millpond_broker.storage.files import DISK_FULL

_log: Final = logging.getLogger(__name__)

IDLE_SECONDS_MIN: Final = 0.001
"""The shortest pause between two ticks. The library acts only after a time has passed, not when it is
reached."""
FULL_DISK_LOG_SECONDS: Final = 60.0
"""How often a full disk is logged. The broker's own log may be on the same disk."""
POSTPONE_TIMEOUTS: Final = 10
"""How many election time-outs a voter with a full disk waits before it starts an election. Others may have
space."""
HEARD_ADDRESSES_MAX: Final = 64
"""The limit for addresses of peers that this voter does not know as voters."""
SNAPSHOT_BYTES_MAX: Final = 60 << 20
"""The size limit for snapshots, which must fit into one message of a link."""
SNAPSHOT_SECONDS: Final = 5.0
"""How long a peer may take to install a snapshot before it is sent again."""


class VoterFailed(Exception):
    """The state of this voter on disk or in memory may be wrong, so the process must end (rule 40). Its
    earlier votes and acknowledgements remain valid.
    """


@dataclass(frozen=True, kw_only=True)
class VoterOptions:
    """The timing and the limits of a voter."""

    timing: Timing = field(default_factory=Timing)
    compaction: CompactionOptions = field(default_factory=CompactionOptions)


@dataclass(frozen=True, slots=True)
class _Received:
    """A heartbeat or an answer to one, as it arrived and decoded."""

    data: bytes
    message: AppendEntries | Appended
    answer: bytes = b""
    """For a heartbeat, the encoded answer of a follower whose log is the same as the leader's."""


class _SentSnapshot(NamedTuple):
    """A snapshot that was sent to a peer, and is not acknowledged yet."""

    last_index: int
    sent_at: float


_NEVER_SENT: Final = _SentSnapshot(last_index=0, sent_at=float("-inf"))


class Voter:
    """A Raft voter, driven by its inputs and by `tick`. It closes the store that it is given."""

    def __init__(
        self,
        store: Store,
        *,
        broker_id: int,
        directory_id: str,
        now: Callable[[], float],
        random: Random,
        options: VoterOptions | None = None,
        guards: Guards | None = None,
        configured: Mapping[int, str] | None = None,
        address: str = "",
        was_added: bool = False,
        has_rebooted: bool = False,
        is_moving: bool = False,
        on_applied: Callable[[CommittedEntry, CommandResult], None] | None = None,
    ) -> None:
        """Start from the store's snapshot, or from the first command of its Raft log.

        `now` returns the time of the library's clock in seconds. `configured` has the addresses of voters,
        and `address` that of this one; both are used until the log contains them.

        If the voter `was_added` to an existing cluster, its log may list another data directory under its id.
        If the machine `has_rebooted` since the Raft log was written, rule 53 applies. While it
        `is_moving`, it ignores the addresses in its log (rule 78).

        Raises VoterFailed, and NotADataDirectory for the metadata of another broker or directory.
        """
        self._store = store
        self._broker_id = broker_id
        self._directory_id = directory_id
        self._now = now
        self._options = options or VoterOptions()
        self._guards = guards or Guards()
        self._configured = dict(configured or {})
        self._address = address
        self._is_moving = is_moving
        self._on_applied = on_applied
        self._image = _image_at_start(store)
        if not was_added:
            self._check_directory_id()
        self._failure: Exception | None = None
        self.installed_index = self._image.version
        """The last index of the latest installed snapshot. Entries up to it were not applied individually."""
        self._held_messages = HeldMessages()
        self._outgoing: list[tuple[int, bytes]] = []
        self._last_received: dict[int, _Received] = {}  # by voter, if it may come again unchanged
        self._is_tick_due = True  # a message was received since the last tick
        self._log_full_disk_at = 0.0
        self._connected: set[int] = set()
        self._announced_address = ""  # the own address that was sent to the connected voters
        self._heard_addresses: dict[int, str] = {}  # by peer, as they sent it; at most HEARD_ADDRESSES_MAX
        self._snapshots_out: dict[int, _SentSnapshot] = {}  # by peer
        self._votes_counted: tuple[int, set[int]] = (0, set())  # a term, and the voters counted in it
        self._log = LogView(
            store.raft_log,
            sync_before_commit=self._guards.sync_before_commit,
            on_voters_changed=self._update_voters,
        )
        self._library = Library(
            broker_id, self._log, self._image.version, timing=self._options.timing, host=self
        )
        self._elections = Elections(
            self._library,
            broker_id,
            guards=self._guards,
            timing=self._options.timing,
            random=random,
            now=now(),
            has_rebooted=has_rebooted,
        )
        self._proposals = Proposals(self._library, self._log, broker_id, guards=self._guards)
        self._compaction = Compaction(store, self._log, self._library, self._options.compaction)
        self._voters: dict[int, VoterRecord] = {}
        self._update_voters()

    # --- state, for any thread ----------------------------------------------------------------------------

    @property
    def image(self) -> MetadataImage:
        """The image after everything that was applied here."""
        return self._image

    @property
    def is_leader(self) -> bool:
        """Whether this voter considers itself the leader."""
        return self._library.is_leader

    @property
    def term(self) -> int:
        """The term in which this voter leads and has applied all earlier entries, or 0."""
        library = self._library
        since = library.leads_since_index
        if not library.is_leader or since is None:
            return 0
        return library.term if library.applied_index >= since else 0

    @property
    def leader(self) -> int | None:
        """The leader as far as this voter knows, or None if it has not been heard for the time of two
        elections.

        Because of the pre-vote, a voter that is cut off starts no election. The library would therefore go on
        naming the previous leader.
        """
        leader = self._library.leader
        if leader in (None, self._broker_id) or self._elections.has_heard_leader(self._now()):
            return leader
        return None

    @property
    def voters(self) -> Mapping[int, VoterRecord]:
        """The voters at the end of this voter's log."""
        return self._voters

    @property
    def peer_addresses(self) -> dict[int, str]:
        """The addresses to keep links to: the other voters, the configured ones, and peers that have sent
        their address, which may be missing in this log.
        """
        # If a voter was the only one at first, the log does not contain its address.
        in_log = {voter.broker_id: voter.address for voter in self._voters.values() if voter.address}
        # A voter that has moved registers its new address, which replaces the one that it was added with.
        registered = {
            voter.broker_id: broker.peer_address
            for voter in self._voters.values()
            if (broker := self._image.brokers.get(voter.broker_id)) is not None
            if broker.directory_id == voter.directory_id and broker.peer_address and voter.address
        }
        # After a move, a voter knows its own address best until it has registered (rule 78).
        corrected = {
            key: address
            for key, address in self._heard_addresses.items()
            if (broker := self._image.brokers.get(key)) is None or broker.address == UNKNOWN_ADDRESS
        }
        stored = {} if self._is_moving else {**in_log, **registered, **corrected}
        configured = (
            self._configured if self._is_moving else without_left_behind(self._configured, self._image)
        )
        addresses = {**configured, **self._heard_addresses, **stored}
        addresses.pop(self._broker_id, None)
        return addresses

    @property
    def image_term(self) -> int:
        """The term of the last applied entry."""
        return self._store.raft_log.term_at(self._image.version) or 0

    @property
    def stored_from(self) -> int:
        """As `Store.stored_from`."""
        return self._store.stored_from

    @property
    def idle_seconds(self) -> float:
        """How long the caller may wait for input before the next tick.

        It is at most the shortest election time-out. A heartbeat that `receive_repeat` takes meanwhile moves
        the next election at least that far ahead, so the caller need not ask again.
        """
        due_at = self._library.heartbeat_at() if self._library.is_leader else self._elections.due_at
        return min(self._options.timing.election_min, max(IDLE_SECONDS_MIN, due_at - self._now()))

    def identity(self) -> PeerIdentity:
        """Return the broker, directory and cluster ids that this voter presents to its peers."""
        return PeerIdentity(self._broker_id, self._directory_id, self._image.cluster_id or b"")

    def admit(self, peer: PeerIdentity) -> str | None:
        """Return the reason to refuse a peer, or None. A wiped data directory has another id than the voter
        had, and is refused, because it has forgotten the votes of that voter.
        """
        cluster_id = self._image.cluster_id
        pinned = self._voters.get(peer.broker_id)
        if peer.broker_id == self._broker_id:
            return f"it has the id of this broker, {peer.broker_id}"
        # A new voter knows no cluster yet, and a new peer names none.
        if cluster_id and peer.cluster_id not in (b"", cluster_id):
            return f"it belongs to cluster {peer.cluster_id.hex()}, not {cluster_id.hex()}"
        if pinned is not None and pinned.directory_id != peer.directory_id:
            return (
                f"voter {peer.broker_id} has data directory {pinned.directory_id}, not {peer.directory_id}: a"
                " voter with a new disk needs a new id"
            )
        return None

    # --- inputs -------------------------------------------------------------------------------------------

    def peer_connected(self, peer: int) -> None:
        """Note that messages can be sent to the peer."""
        self._connected.add(peer)
        self._library.set_connected(peer, connected=True)
        if self._announced_address:
            self.send(peer, Address(self._library.term, self._announced_address))

    def peer_disconnected(self, peer: int) -> None:
        """Note that messages can no longer be sent to the peer, and that those in transit are lost."""
        self._connected.discard(peer)
        self._library.set_connected(peer, connected=False)
        self._held_messages.forget_unanswered(peer)
        self._snapshots_out.pop(peer, None)

    def propose(self, data: bytes, done: Callable[[ProposeOutcome], None]) -> None:
        """Propose an encoded envelope. `done` is called once, in a later tick or when the voter is closed:
        with Ok once the command is applied here, Unknown if this voter no longer leads, and NotApplied if it
        was not appended or was replaced.
        """
        self._proposals.add(data, done)

    def receive(self, peer: int, data: bytes) -> None:
        """Process a message of an admitted peer. Raises BadMessage without having changed anything;
        VoterFailed.
        """
        message = codec.decode(data)
        self._is_tick_due = True
        self._remember(peer, data, message)
        with self._fail_on_error():
            try:
                self._handle_message(peer, message)
            except StorageFull as error:
                self._handle_full_disk(error)

    def receive_repeat(self, peer: int, data: bytes) -> bool:
        """Process a message that repeats the peer's last one, and only shows that the peer runs. Return
        whether it was such a message.

        A repetition needs no tick and no disk, and its answer can be taken at once. Any other message changes
        nothing here, and must be passed to `receive`.
        """
        last = self._last_received.get(peer)
        if last is None or last.data != data:
            return False
        is_in_cycle = self._is_tick_due or bool(self._held_messages)
        if is_in_cycle or self._failure is not None:
            return False
        library = self._library
        message = last.message
        if message.term != library.term:
            return False
        if isinstance(message, Appended):
            if not library.is_leader or library.match_index(peer) != message.next_index - 1:
                return False
            self._handle_appended(peer, message)
            return True
        if self.leader != peer or not self._has_applied_all_of(message):
            return False
        self._elections.on_leader_message(self._now())
        self._elections.on_leader_commit(message.commit_index)
        library.deliver_heartbeat(peer, message.term, message.commit_index)
        self._outgoing.append((peer, last.answer))  # the tick after the first answer has synced the log
        return True

    def compact_soon(self) -> None:
        """Take a snapshot in the next tick, even if other voters lag."""
        self._compaction.request_snapshot()

    def transfer_leadership(self) -> bool:
        """Ask another voter to lead. Return whether one was asked. Used only before a stop, since it may take
        a moment.
        """
        with self._fail_on_error():
            return self._library.is_leader and self._library.give_up_leadership()

    def tick(self) -> None:
        """Run due elections, heartbeats, commits and snapshots, then report the outcomes of proposals. Raises
        VoterFailed.
        """
        with self._fail_on_error():
            try:
                question = self._elections.before_tick(self._now(), self._voters)
                if question is not None:
                    for voter in sorted(self._other_voters()):
                        self.send(voter, question)
                self._library.tick()
                assert self._library.applied_index >= self._store.raft_log.first_index - 1, "no gap to apply"
                self._compaction.compact_if_due(self._image, self._other_voters(), self._now())
            except StorageFull as error:
                self._handle_full_disk(error)
            if not self._library.is_leader:
                self._proposals.on_leadership_lost()
                self._snapshots_out.clear()  # answers to them mean nothing to a later leadership
            for peer, index in self._held_messages.take_held_back().items():
                self._library.send_again_from(peer, index)
            self._flush()
            self._is_tick_due = False
        self._proposals.report_outcomes()

    def take_outgoing(self) -> list[tuple[int, bytes]]:
        """Return the messages that may be sent now, by peer and in order: everything they rely on is
        durable.
        """
        taken = self._outgoing
        self._outgoing = []
        return taken

    def close(self) -> None:
        """Close the files. Waiting proposals get an outcome."""
        self._failure = self._failure or VoterFailed("the voter is closed")
        self._proposals.on_leadership_lost()
        self._proposals.report_outcomes()
        self._store.raft_log.close()

    def abandon(self) -> None:
        """Close the files after VoterFailed, without making anything durable."""
        self._failure = self._failure or VoterFailed("the voter is closed")
        self._proposals.on_leadership_lost()
        self._proposals.report_outcomes()
        self._store.raft_log.abandon()

    # --- messages -----------------------------------------------------------------------------------------

    def _remember(self, peer: int, data: bytes, message: Message) -> None:
        """Keep a message for `receive_repeat`, if it is of a kind that an idle group repeats."""
        self._last_received.pop(peer, None)
        if peer not in self._voters:
            return
        if isinstance(message, AppendEntries) and not message.entries:
            answer = Appended(message.term, message.previous_index + 1, success=True)
            self._last_received[peer] = _Received(data, message, codec.encode(answer))
        elif isinstance(message, Appended) and message.success:
            self._last_received[peer] = _Received(data, message)

    def _has_applied_all_of(self, heartbeat: AppendEntries) -> bool:
        """Whether this log ends where the leader's does, and is committed and applied to that end."""
        raft_log = self._store.raft_log
        if (heartbeat.previous_index, heartbeat.previous_term) != (raft_log.last_index, raft_log.last_term):
            return False
        return heartbeat.commit_index == self._library.applied_index == raft_log.last_index

    def _handle_message(self, peer: int, message: Message) -> None:
        library = self._library
        match message:
            case AppendEntries():
                self._handle_append(peer, message)
            case Appended():
                self._handle_appended(peer, message)
            case InstallSnapshot():
                self._handle_snapshot(peer, message)
            case RequestVote() | TimeoutNow():
                library.deliver(peer, message)
            case Vote():
                self._handle_vote(peer, message)
            case PreVote():
                self.send(peer, self._elections.answer(peer, message, self._voters, self._now()))
            case PreVoted() if peer in self._voters:
                self._elections.on_pre_vote_answer(peer, message, self._voters)
            case Address():
                self._handle_address(peer, message)
            case NewerTerm() if peer in self._voters and message.term > library.term:
                library.adopt_term(message.term)
            case _:
                pass  # from a peer that does not vote, or outdated

    def _accept_leader_term(self, peer: int, term: int) -> bool:
        """Whether the term of a leader's message is current. If so, note that the leader was heard. A leader
        of an earlier term is told the current one.
        """
        if self._guards.should_send_newer_term(term, self._library.term):
            self.send(peer, NewerTerm(self._library.term))
        if term < self._library.term:
            return False
        self._elections.on_leader_message(self._now())
        return True

    def _handle_append(self, peer: int, message: AppendEntries) -> None:
        if not self._accept_leader_term(peer, message.term):
            return
        self._elections.on_leader_commit(message.commit_index)
        raft_log = self._store.raft_log
        message, agrees_up_to = self._guards.without_known_entries(
            raft_log.term_at, raft_log.first_index - 1, raft_log.last_index, message
        )
        if agrees_up_to is None:
            self._library.deliver(peer, message)
            return
        # The message has no new entries. The library gets only a heartbeat, so that it deletes nothing.
        self._library.deliver_heartbeat(
            peer, message.term, self._guards.safe_commit_index(message, agrees_up_to)
        )
        self.send(peer, Appended(message.term, agrees_up_to + 1, success=True))

    def _handle_appended(self, peer: int, message: Appended) -> None:
        if peer not in self._voters or not self._library.is_leader:
            return
        if not self._guards.is_answer_of_term(message, self._library.term):
            return
        if message.next_index - 1 > self._store.raft_log.last_index:
            return  # a peer cannot have more of this leader's log than the leader
        if message.success:
            self._held_messages.mark_acknowledged(peer, message.next_index)
        else:
            self._held_messages.forget_unanswered(peer)
        sent = self._snapshots_out.get(peer)
        if sent is not None and message.next_index > sent.last_index:
            del self._snapshots_out[peer]
        self._library.deliver(peer, message)

    def _handle_address(self, peer: int, message: Address) -> None:
        """Remember the address of a peer. A voter that was away while others were replaced does not know the
        current leader, and could not answer it otherwise.
        """
        if peer in self._heard_addresses or len(self._heard_addresses) < HEARD_ADDRESSES_MAX:
            self._heard_addresses[peer] = message.address

    def _handle_vote(self, peer: int, message: Vote) -> None:
        term, counted = self._votes_counted
        if term != message.term:
            counted = set()
        if peer in self._voters and self._guards.is_vote_counted(message, self._library.term, peer, counted):
            self._votes_counted = (message.term, {*counted, peer})
            self._library.deliver(peer, message)

    def _handle_snapshot(self, peer: int, message: InstallSnapshot) -> None:
        if not self._accept_leader_term(peer, message.term):
            return
        library = self._library
        snapshot = message.snapshot
        term_here = self._store.raft_log.term_at(snapshot.last_index)
        # If this log has the snapshot's last entry, it is committed up to there. Without learning that, this
        # voter would keep asking for earlier entries, which the leader no longer has.
        commit_index = snapshot.last_index if term_here == snapshot.last_term else 0
        library.deliver_heartbeat(peer, message.term, commit_index)
        if self._guards.is_snapshot_needed(message, term_here, library.applied_index):
            image = self._guards.image_of(message)
            if image is None:
                event(_log, logging.ERROR, "snapshot_refused", peer=peer, last_index=snapshot.last_index)
                self.send(peer, Appended(library.term, library.commit_index + 1, success=False))
                return
            self._install(snapshot, image)
        self.send(peer, Appended(library.term, snapshot.last_index + 1, success=True))

    def _install(self, snapshot: Snapshot, image: MetadataImage) -> None:
        """Replace the log and the image by a snapshot. After StorageFull, nothing has changed."""
        try:
            self._store.install(snapshot)
        except OSError as error:
            if error.errno in DISK_FULL:
                raise StorageFull(path=str(self._store.home)) from None
            raise VoterFailed(f"a snapshot could not be stored: {error}") from error
        self._image = image
        self.installed_index = snapshot.last_index
        self._log.restart()
        self._library.on_snapshot_installed(snapshot.last_index)
        self._proposals.on_snapshot_installed(snapshot.last_index)
        self._update_voters()
        event(_log, logging.INFO, "snapshot_installed", last_index=snapshot.last_index)

    # --- called by the library (`RaftHost`) -----------------------------------------------------------------

    def send(self, peer: int, message: Message) -> None:
        """Queue a message for a peer. It is released at the end of the tick, after the Raft log is synced."""
        if isinstance(message, AppendEntries) and message.entries and self._is_installing_snapshot(peer):
            # The peer is still installing a snapshot and cannot append, so it gets only a heartbeat.
            message = replace(message, entries=())
        if isinstance(message, Appended):
            # The library's answers have no term: see `Guards.is_answer_of_term`.
            message = replace(message, term=self._library.term)
            if not message.success:
                wanted = self._guards.resend_from(message.next_index, self._library.commit_index)
                message = replace(message, next_index=wanted)
        if not self._held_messages.add(peer, message):
            # The entries were held back. Tell the library that everything was sent, or it would create
            # messages for all further entries. The end of the tick corrects this index.
            self._library.send_again_from(peer, self._store.raft_log.last_index + 1)

    def _is_installing_snapshot(self, peer: int) -> bool:
        sent = self._snapshots_out.get(peer, _NEVER_SENT)
        return self._now() - sent.sent_at <= SNAPSHOT_SECONDS

    def send_snapshot(self, peer: int) -> None:
        """Send the snapshot, unless the peer is still installing it."""
        snapshot = self._store.snapshot
        now = self._now()
        assert snapshot is not None, "a log that does not begin with the first entry has a snapshot"
        sent = self._snapshots_out.get(peer, _NEVER_SENT)
        if sent.last_index == snapshot.last_index and self._is_installing_snapshot(peer):
            return
        self._snapshots_out[peer] = _SentSnapshot(snapshot.last_index, now)
        if len(snapshot.data) > SNAPSHOT_BYTES_MAX:
            event(_log, logging.ERROR, "snapshot_too_large", peer=peer, size_bytes=len(snapshot.data))
        else:
            self._held_messages.add(
                peer, InstallSnapshot(self._library.term, snapshot, crc32c(snapshot.data))
            )

    def execute(self, index: int, kind: EntryKind, data: bytes) -> None:
        """Apply a committed entry."""
        if kind is EntryKind.NO_OP:
            return
        envelope = decode(data)
        before = self._image
        self._image, result = apply(before, index, envelope)
        self._proposals.record_result(index, result)
        if kind is EntryKind.VOTERS or self._image.voters is not before.voters:
            self._update_voters()
        if self._on_applied is not None:
            term = self._store.raft_log.term_at(index)
            assert term is not None, "applied entries are in the Raft log"
            self._on_applied(CommittedEntry(index, term, envelope), result)

    def submit(self) -> None:
        """Append waiting proposals, or refuse them."""
        self._proposals.submit(self._image, leads=self.term != 0)

    def state_changed(self) -> None:
        """Check the library's new role. Its consequences are handled at the end of the tick."""
        is_voter = self._guards.is_member(self._broker_id, self._voters)
        assert not self._library.is_leader or is_voter, "only a voter leads"

    # --- voters ---------------------------------------------------------------------------------------------

    def _update_voters(self) -> None:
        """Determine the voters, and tell the library.

        They are those of the image, with the later changes in the Raft log. Such a change takes effect when
        its entry is appended, before it is committed.
        """
        voters = dict(self._image.voters)
        if self._guards.knows_voters(self._image.cluster_id):
            for change in self._log.changes_after(self._image.version):
                if isinstance(change, AddVoter):
                    voters[change.voter.broker_id] = change.voter
                else:
                    voters.pop(change.broker_id, None)
        own = voters.get(self._broker_id)
        if own is not None and own.directory_id != self._directory_id:
            del voters[self._broker_id]  # the vote belongs to another data directory
        self._voters = dict(sorted(voters.items()))
        self._library.set_other_voters(self._other_voters(), self._now())
        self._announce_address()

    def _announce_address(self) -> None:
        """Send this voter's address to the connected peers, if it votes and the address is new."""
        own = self._voters.get(self._broker_id)
        if own is None:
            return
        address = self._address or own.address
        if address and address != self._announced_address:
            self._announced_address = address
            for peer in sorted(self._connected):
                self.send(peer, Address(self._library.term, address))

    def _other_voters(self) -> set[int]:
        return set(self._voters) - {self._broker_id}

    def _check_directory_id(self) -> None:
        pinned = self._image.voters.get(self._broker_id)
        if pinned is not None and pinned.directory_id != self._directory_id:
            raise NotADataDirectory(
                path=str(self._store.home),
                reason=f"its metadata belong to voter {self._broker_id} of directory {pinned.directory_id},"
                f" not {self._directory_id}",
            )

    # --- disk -----------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Sync the Raft log, and release the held messages to `take_outgoing`."""
        if not self._held_messages:
            return
        self._guards.sync_before_sending(self._store.raft_log)
        for peer, message in self._held_messages.take():
            self._outgoing.append((peer, codec.encode(message)))

    def _handle_full_disk(self, error: StorageFull) -> None:
        """Handle a full disk. The operation had no effect, as if its message had been lost. Other voters may
        have space, so a leader that cannot write hands over to one of them, or resigns.
        """
        now = self._now()
        if now >= self._log_full_disk_at:
            self._log_full_disk_at = now + FULL_DISK_LOG_SECONDS
            event(_log, logging.WARNING, "metadata_disk_full", error=str(error))
        self._elections.postpone(now + POSTPONE_TIMEOUTS * self._options.timing.election_max)
        library = self._library
        if not library.is_leader:
            return
        # A leader begins its term by appending an entry. If even that failed, it just resigns.
        has_begun_term = library.log_end().last_term == library.term
        if has_begun_term:
            if not self._other_voters():
                return  # nobody else could lead
            if library.give_up_leadership():
                return
        library.step_down()

    @contextmanager
    def _fail_on_error(self) -> Iterator[None]:
        """Turn any error in the block into VoterFailed, permanently: the voter's state may no longer match
        what it has told its peers.
        """
        if self._failure is not None:
            raise VoterFailed(str(self._failure))
        try:
            yield
        except Exception as error:  # a failed sync or a bug; re-raised as VoterFailed
            self._failure = error
            event(_log, logging.CRITICAL, "metadata_voter_failed", error=error)
            raise VoterFailed(f"{type(error).__name__}: {error}") from error


def _image_at_start(store: Store) -> MetadataImage:
    """Return the image of the snapshot, or of the first command, which names the first voters. All of them
    were formatted with it, so it is always committed.
    """
    if store.snapshot is not None:
        try:
            image = decode_snapshot(store.snapshot.data)
        except ValueError as error:
            raise VoterFailed(f"{store.home}: {error}") from None
        assert image.version == store.snapshot.last_index, "a snapshot is named by its version"
        return image
    for entry in store.raft_log.entries(FIRST_COMMAND_INDEX, 1):
        envelope = decode(entry.data)
        assert isinstance(envelope.command, InitCluster), "every log begins with this command"
        image, _ = apply(EMPTY, entry.index, envelope)
        return image
    return EMPTY
