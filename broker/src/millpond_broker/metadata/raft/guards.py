"""Corrections of the library's faults, one method each.

Each method says what it does, and what happened without it. All of this was observed in PySyncObj 0.3.17, or
follows from its source. The tests in `tests/sim/raft` remove each guard in turn, and must detect that. Other
corrections cannot be removed separately; see `library` and `messages`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from crc32c import crc32c

from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.metadata.command_codec import decode_snapshot
from millpond_broker.metadata.raft.messages import (
    Appended,
    AppendEntries,
    InstallSnapshot,
    PreVote,
    RequestVote,
    Vote,
)
from millpond_broker.metadata.raft_log import RaftLog


class Guards:
    """Stateless checks that correct PySyncObj's deviations from Raft, one method for each."""

    # --- nothing is sent before it is durable (rule 37) -------------------------------------------------

    def sync_before_sending(self, raft_log: RaftLog) -> None:
        """Sync the Raft log before messages leave. The library never syncs. If a power loss erases a vote, an
        acknowledgement or an entry that others have counted, acknowledged commands are lost.
        """
        raft_log.sync()

    def sync_before_commit(self, raft_log: RaftLog, index: int) -> None:
        """Sync the Raft log before an entry is committed. A leader counts its own log among those that have
        an entry. If it is the only voter, or has not synced what it sent, it would acknowledge an entry that
        exists only in its page cache.
        """
        del index
        raft_log.sync()

    # --- appending (Raft §5.3) --------------------------------------------------------------------------

    def without_known_entries(
        self, term_at: Callable[[int], int | None], begins_after: int, ends_at: int, message: AppendEntries
    ) -> tuple[AppendEntries, int | None]:
        """Remove from a message the entries that this log already has.

        `begins_after` is the index before this log's first entry, and `ends_at` that of its last. Return the
        message for the library, and None. If no new entries are left, return instead the original message and
        the index up to which the log agrees with the leader's.

        An entry may be deleted only if the leader has another one in its place. But the library deletes
        everything after `previous_index` before it appends, and a leader repeats messages under load. So
        acknowledged and committed entries were missing for a moment. When another voter crashed in that
        moment, 118 of 210 were lost.
        """
        previous = message.previous_index
        previous_term = message.previous_term
        entries = message.entries
        if previous < begins_after:
            # This log begins after a snapshot. Everything before is committed, so the leader has the same
            # entries.
            entries = entries[begins_after - previous :]
            previous = begins_after
            previous_term = term_at(begins_after) or 0
        if term_at(previous) != previous_term:
            return message, None  # the library then requests the entries before
        repeated = 0
        for entry in entries:
            if term_at(entry.index) != entry.term:
                break
            repeated += 1
        if repeated:
            previous = entries[repeated - 1].index
            previous_term = entries[repeated - 1].term
            entries = entries[repeated:]
        if entries:
            trimmed = replace(message, previous_index=previous, previous_term=previous_term, entries=entries)
            return trimmed, None
        # There are no new entries. This log's entries after `previous` may be left from an earlier leader.
        # But an entry of the leader's own term came from that leader, together with all entries before it.
        if term_at(ends_at) == message.term:
            return message, ends_at
        return message, previous

    def safe_commit_index(self, message: AppendEntries, agrees_up_to: int) -> int:
        """Return the index up to which a message without new entries commits the log.

        The library applies the leader's commit index to its own log, whatever entries that log has. So a
        deposed leader applied and acknowledged five of its own commands, which the cluster never had.
        """
        return min(message.commit_index, agrees_up_to)

    def resend_from(self, wanted_index: int, commit_index: int) -> int:
        """Return the index from which a leader should resend entries after this voter has rejected an append.

        The library goes back one entry at a time. With more than one batch to send, two of its answers can
        alternate forever. The leader has all entries that are committed here, so it is always correct to
        continue after those.
        """
        return min(wanted_index, commit_index + 1)

    def is_answer_of_term(self, message: Appended, term: int) -> bool:
        """Whether an answer belongs to the current term.

        The library's answers have no term. So an answer from an earlier leadership of the same voter was
        counted for new entries.
        """
        return message.term == term

    # --- snapshots (Raft §7) ----------------------------------------------------------------------------

    def image_of(self, message: InstallSnapshot) -> MetadataImage | None:
        """Return the image in a snapshot, or None if the snapshot is damaged.

        The library ignores errors while it loads a snapshot, and acknowledges the snapshot although it still
        has its own log. So seven entries of a deposed leader were applied.
        """
        if crc32c(message.snapshot.data) != message.checksum:
            return None
        try:
            image = decode_snapshot(message.snapshot.data)
        except ValueError:
            return None
        return image if image.version == message.snapshot.last_index else None

    def is_snapshot_needed(self, message: InstallSnapshot, term_here: int | None, applied_index: int) -> bool:
        """Whether a snapshot must be installed. `term_here` is this log's term at the snapshot's last index.

        The library installs every snapshot, even one that is older than what it has applied. It then deletes
        the entries after the snapshot, which it may have acknowledged (Raft paper, figure 13, step 6).
        """
        snapshot = message.snapshot
        return snapshot.last_index > applied_index and term_here != snapshot.last_term

    # --- elections (Raft §5.4, §9.6) --------------------------------------------------------------------

    def is_vote_counted(self, message: Vote, term: int, voter: int, counted: Collection[int]) -> bool:
        """Whether a vote counts. The library counts messages: a repeated vote elected a leader with two of
        five votes.
        """
        return message.term == term and voter not in counted

    def may_start_election(self, granted: Collection[int], voters: Collection[int]) -> bool:
        """Whether a voter may start an election, because a majority would vote for it. In the library, any
        voter without contact to a leader starts a new term, so one that can send but not receive deposes
        every leader.
        """
        return 2 * len(set(granted) & set(voters)) > len(voters)

    def grants_pre_vote(self, message: PreVote, log_end: RequestVote, *, hears_leader: bool) -> bool:
        """Whether this voter would vote for the sender.

        `log_end` has this voter's term and the end of its log. It `hears_leader` if a leader's message has
        arrived within the shortest election time-out.
        """
        if hears_leader:
            return False
        is_log_up_to_date = (message.last_term, message.last_index) >= (log_end.last_term, log_end.last_index)
        return is_log_up_to_date and message.term > log_end.term

    def is_member(self, broker_id: int, voters: Collection[int]) -> bool:
        """Whether a broker is a voter according to the log. Otherwise it may not be a candidate: a new voter
        that knows no others would elect itself.
        """
        return broker_id in voters

    def knows_voters(self, cluster_id: bytes | None) -> bool:
        """Whether this voter knows who the voters are, because it has applied the cluster's first command.

        Before that, a new voter whose log has its own addition would see itself as the only voter, and elect
        itself. So three processes, one of them new, ended up with two different logs.
        """
        return cluster_id is not None

    def should_send_newer_term(self, term: int, current_term: int) -> bool:
        """Whether to tell the sender of a message that its term is outdated.

        In the library, a voter in a newer term than the leader's silently ignores the leader's messages.
        Since the pre-vote keeps it from starting an election while the others hear the leader, it would be
        excluded forever.
        """
        return term < current_term

    # --- voters (Raft §4.1) -----------------------------------------------------------------------------

    def may_change_voters(self, last_change_index: int, applied_index: int) -> bool:
        """Whether voters may be changed now. Only one change at a time is safe, because the majorities of two
        concurrent changes may not overlap. The library tries to check this, but never records that a change
        is in progress.
        """
        return last_change_index <= applied_index
