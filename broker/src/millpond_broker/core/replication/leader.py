"""The leader of one partition in one epoch: moves the high watermark, and decides which batches are
acknowledged.

It is a state machine that works on offsets and never sees records. It is informed about the ends of its own
log, the position reports and acknowledgements of its followers, and the metadata. Each event returns
`LeaderEffects`. End offsets are exclusive.

The high watermark moves to the lowest end of the replicas that are, may be or are about to be in the ISR, and
only while the ISR in the metadata is large enough (rule 6). The invariants:

- log_start <= high_watermark <= durable_end with flush=commit, <= log_end with flush=interval.
- The high watermark never decreases within an epoch (rule 6).
- All replicas that may be in the ISR have the records below it, except those that are about to leave.
- Each waiting batch is answered once: when its end is reached, the ISR is too small, or the epoch ends
  (rule 8).

`isr` manages the ISR, `follower_progress` the sessions, and `messages` defines what is exchanged in them.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from millpond.wire.errors import NotEnoughReplicas, NotEnoughReplicasAfterAppend
from millpond_broker.core.metadata.commands import InSyncMember
from millpond_broker.core.replication.follower_progress import AppendTimes, Ends, FollowerProgress, Followers
from millpond_broker.core.replication.isr import AlterOutcome, Committed, InSync, Member, WantedIsr
from millpond_broker.core.replication.messages import (
    Acknowledgement,
    Answer,
    OutOfRange,
    PositionReport,
    Push,
)
from millpond_broker.core.replication.pending_acks import Waiters
from millpond_broker.core.storage.leader_epochs import LeaderEpochs

W = TypeVar("W")

REPLICA_LAG_MS_MAX: Final = 10_000
"""How long a member of the ISR may lack a record before it is out of sync (rule 9). It allows for short
stalls of a disk, and is less than half of a producer's delivery time-out."""


class Acks(enum.Enum):
    """What a producer waits for (rule 8)."""

    NONE = "none"
    LEADER = "leader"
    """Written by the leader, and synced there with flush=commit."""
    ALL = "all"
    """Below the high watermark."""


@dataclass(frozen=True, kw_only=True)
class LeaderTerm:
    """The identity and the settings of one leadership (rule 12)."""

    topic: str
    partition: int
    broker_id: int
    broker_epoch: int
    leader_epoch: int
    waits_for_sync: bool
    """Whether only synced records count on a replica, as with flush=commit."""
    committed: Committed
    """The metadata at the beginning."""
    replica_lag_ms_max: int = REPLICA_LAG_MS_MAX


@dataclass(slots=True)
class LeaderEffects(Generic[W]):
    """What the caller must do after an event of the `Leader` machine. Waiting batches are in the order of
    their offsets.
    """

    high_watermark_moved: bool
    written: list[W]
    """Batches with acks=leader to acknowledge, for which the lease must still be valid (rule 39)."""
    committed: list[W]
    """Batches with acks=all to acknowledge, and callers that waited for a log start or a roll call."""
    too_few: list[W]
    """Batches with acks=all that fail with `Leader.too_few`, because the ISR has become too small (rule
    8)."""
    wanted: WantedIsr | None
    """The ISR to request from the controller; pass the result to `Leader.altered`."""
    push_to: list[int]
    """Followers for which `Leader.due` has something new."""


class Leader(Generic[W]):
    """The leader of a partition. All `now_ms` are from a monotonic clock."""

    def __init__(
        self,
        term: LeaderTerm,
        *,
        log_start: int,
        log_end: int,
        durable_end: int,
        high_watermark: int,
        now_ms: int,
        first_offset: int | None = None,
        settled_below: int = 0,
    ) -> None:
        """`high_watermark` is the one that this replica knew as a follower, or from its checkpoint.
        `first_offset` is that of the first existing batch, by default the log start. `settled_below`: how far
        this log may lack tombstones (rule 43).
        """
        self.term = term
        me = Member(term.broker_id, term.broker_epoch)
        self.in_sync = InSync(me, term.leader_epoch, term.committed)
        # The log end at the beginning of this epoch. The high watermark has no meaning until it reaches this
        # offset (rule 1).
        self.epoch_start: Final = log_end
        first_offset = log_start if first_offset is None else first_offset
        own_end = self._own_end(log_end, durable_end)
        self._ends = Ends(first_offset, log_start, log_end, own_end, high_watermark, settled_below)
        self._followers = Followers(term.leader_epoch, waits_for_sync=term.waits_for_sync, ends=self._ends)
        self._append_times = AppendTimes(term.replica_lag_ms_max, now_ms)
        self._for_own_end: Waiters[W] = Waiters()
        self._for_high_watermark: Waiters[W] = Waiters()
        self._for_roll_call: Waiters[W] = Waiters()
        # Log starts that all in-sync replicas must reach, by waiting caller; as many as trim the log
        # concurrently.
        self._for_log_start: dict[W, int] = {}
        self._ends.check()
        self._set_replicas()
        self._step(now_ms)

    @property
    def high_watermark(self) -> int:
        """Consumers can read below this offset. Only `_step` changes it, and it never decreases within the
        epoch.
        """
        return self._ends.high_watermark

    @property
    def can_report_offsets(self) -> bool:
        """Whether the high watermark has reached the start of this epoch, so that it may be reported (rule
        7).
        """
        return self.high_watermark >= self.epoch_start

    @property
    def replicated_end(self) -> int:
        """Every replica has everything below this offset, also those that are not in sync or do not run."""
        return min(self.high_watermark, self._followers.replicated_end())

    def replica_ends(self) -> dict[int, int]:
        """Return the end offset of each replica, by broker id."""
        ends = {follower.broker_id: follower.end for follower in self._followers.all}
        return {self.term.broker_id: self._ends.own_end, **ends}

    def settle(self, settled_below: int) -> None:
        """Note that compaction is about to remove the leader's tombstones below this offset (rule 43)."""
        assert settled_below <= self.replicated_end, "a replica would never learn of them"
        self._followers.settle(settled_below)

    @property
    def is_quiet(self) -> bool:
        """Whether `tick` would change nothing: no member lags, no replica is joining, and no request is in
        progress.
        """
        if self.in_sync.is_asking or (self.in_sync.committed.avoided and self._slow_to_spare(set())):
            return False
        isr = self.in_sync.committed.isr
        log_end = self._ends.log_end
        for (
            follower
        ) in self._followers.all:  # not `any`, which costs twice as much, for each partition and tick
            is_behind = follower.end < log_end or follower.silent_since_ms is not None
            if follower.is_joining or follower.is_awaited or (is_behind and follower.broker_id in isr):
                return False
            if follower.held_since_ms is not None and follower.has_session and follower.broker_id not in isr:
                return False
        return True

    # --- producers ------------------------------------------------------------------------------------

    def check_in_sync(self, *, has_lease: bool = True) -> None:
        """Check that enough replicas are in sync for an append with acks=all (rule 8). Without the lease,
        only connected members count (rule 39). Members that cannot write do not count: if the voters' disks
        are full too, they stay in the ISR, and the batch would get no answer. Raises NotEnoughReplicas.
        """
        committed = self.in_sync.committed
        in_sync = len(committed.isr)
        for follower in self._followers.all:
            is_stuck = follower.write_error and self._followers.is_stuck(follower)
            if (is_stuck or not (has_lease or follower.has_session)) and follower.broker_id in committed.isr:
                in_sync -= 1
        if in_sync < committed.min_insync:
            raise NotEnoughReplicas(
                topic=self.term.topic,
                partition=self.term.partition,
                in_sync=in_sync,
                needed=committed.min_insync,
                reason=self._followers.write_errors(),
            )

    def wait(self, next_offset: int, acks: Acks, token: W) -> bool:
        """Return True if the batch that ends before `next_offset` can be acknowledged now.

        Otherwise keep `token`, which identifies the waiting caller. It comes back in the effects of a later
        call, once the outcome is known, or from `retire`.
        """
        assert acks is not Acks.NONE, "a write with Acks.NONE is never acknowledged"
        reached, waiters = (
            (self._ends.high_watermark, self._for_high_watermark)
            if acks is Acks.ALL
            else (self._ends.own_end, self._for_own_end)
        )
        if next_offset <= reached:
            return True
        waiters.add(next_offset, token)
        return False

    def call_roll(self, token: W, now_ms: int) -> LeaderEffects[W]:
        """Have the maximal ISR confirm that it still follows in this epoch (rule 49). This or a later event
        returns the token, as for a batch with acks=all.
        """
        self._for_roll_call.add(self._followers.call_roll(now_ms), token)
        return self._step(now_ms)

    def _answered_roll_call(self) -> int:
        maximal = self.in_sync.maximal
        followers = self._followers
        answered = [each.answered_roll_call for each in followers.all if each.broker_id in maximal]
        return min(answered, default=followers.roll_call)

    def wait_for_log_start(self, log_start: int, token: W) -> bool:
        """Return whether the logs of all in-sync replicas start at `log_start` or later, so that no future
        leader restores deleted records (rule 7). If not, a later event returns the token in `committed`, or
        `retire` does, unless it is forgotten.
        """
        if self._least_log_start() >= log_start:
            return True
        self._for_log_start[token] = log_start
        return False

    def forget(self, token: W) -> None:
        """Stop waiting for a log start."""
        self._for_log_start.pop(token, None)

    def _least_log_start(self) -> int:
        maximal = self.in_sync.maximal
        start = self._ends.log_start
        # Replicas that are about to join count, as for the high watermark (rule 6).
        counting = [f.log_start for f in self._followers.all if f.is_joining or f.broker_id in maximal]
        return min([start, *counting])

    def _pop_log_start_waiters(self) -> list[W]:
        least = self._least_log_start()
        reached = [token for token, log_start in self._for_log_start.items() if log_start <= least]
        for token in reached:
            del self._for_log_start[token]
        return reached

    @property
    def too_few(self) -> NotEnoughReplicasAfterAppend:
        """The error for batches that are in the log while the ISR has become too small (rule 8)."""
        return NotEnoughReplicasAfterAppend(
            topic=self.term.topic,
            partition=self.term.partition,
            in_sync=len(self.in_sync.maximal),
            needed=self.in_sync.committed.min_insync,
        )

    def retire(self) -> list[W]:
        """End the leadership. Return all waiting tokens, whose outcome is unknown (rule 8)."""
        trimming = list(self._for_log_start)
        self._for_log_start = {}
        return (
            self._for_own_end.clear()
            + self._for_high_watermark.clear()
            + self._for_roll_call.clear()
            + trimming
        )

    # --- log, metadata and time -----------------------------------------------------------------------

    def advance(
        self,
        log_start: int,
        log_end: int,
        durable_end: int,
        now_ms: int,
        *,
        first_offset: int | None = None,
    ) -> LeaderEffects[W]:
        """Note that the log was appended to, synced or trimmed. `first_offset` is as in the constructor."""
        ends = self._ends
        own_end = self._own_end(log_end, durable_end)
        assert log_start >= ends.log_start, "a log start does not go back"
        assert log_end >= ends.log_end, "a leader loses no bytes within its epoch (rule 12)"
        assert own_end >= ends.own_end, "nor what it counted"
        if log_end > ends.log_end:
            self._append_times.appended(ends.log_end, now_ms)
        ends.first_offset = log_start if first_offset is None else first_offset
        ends.log_start = log_start
        ends.log_end = log_end
        ends.own_end = own_end
        return self._step(now_ms)

    def begin_at(self, offset: int) -> None:
        """Make the empty log begin at this offset; `advance` follows.

        There is nothing before the offset that a replica could lack.
        """
        assert self._ends.log_start == self._ends.log_end <= offset, "it is empty"
        self._ends.high_watermark = offset

    def commit(self, committed: Committed, now_ms: int) -> LeaderEffects[W]:
        """Apply newer metadata of the same leadership."""
        self.in_sync.commit(committed)
        self._set_replicas()
        return self._step(now_ms)

    def altered(self, wanted: WantedIsr, outcome: AlterOutcome, now_ms: int) -> LeaderEffects[W]:
        """Handle the controller's answer to a request to change the ISR (rule 11)."""
        return self._step(now_ms, self.in_sync.answered(wanted, outcome, now_ms))

    def tick(self, now_ms: int) -> LeaderEffects[W]:
        """Remove lagging members, and repeat unanswered requests. Called several times a second."""
        return self._step(now_ms, self.in_sync.tick(now_ms), is_tick=True)

    def _is_lagging(self, follower: FollowerProgress, now_ms: int) -> bool:
        """Whether a follower lags too far behind (rule 9), or does not answer a roll call (rule 49)."""
        silent_since_ms = follower.silent_since_ms
        if silent_since_ms is not None and now_ms - silent_since_ms > self.term.replica_lag_ms_max:
            return True
        if follower.end >= self._ends.log_end:
            return False  # a follower of an idle partition cannot lag
        return now_ms - self._append_times.at_ms(follower.end) > self.term.replica_lag_ms_max

    def _own_end(self, log_end: int, durable_end: int) -> int:
        return durable_end if self.term.waits_for_sync else log_end

    def _set_replicas(self) -> None:
        self._followers.set_replicas(self.in_sync.committed.replicas - {self.term.broker_id})

    # --- followers ------------------------------------------------------------------------------------

    def position_reported(
        self, report: PositionReport, epochs: LeaderEpochs, now_ms: int
    ) -> tuple[Answer, LeaderEffects[W]]:
        """Handle the position report of a follower. Send the answer before any push. `epochs` are those of
        the leader's log.
        """
        standing = self.in_sync.committed.brokers.get(report.follower)
        registered_epoch = -1 if standing is None else standing.broker_epoch
        answer = self._followers.position_reported(report, epochs, registered_epoch)
        return answer, self._step(now_ms)

    def acknowledged(self, sender: Member, acknowledgement: Acknowledgement, now_ms: int) -> LeaderEffects[W]:
        """Handle the acknowledgement of a follower. Those of other sessions are ignored (rule 37)."""
        self._followers.acknowledged(sender, acknowledgement, now_ms)
        return self._step(now_ms)

    def lost(self, sender: Member, session: int, now_ms: int) -> LeaderEffects[W]:
        """Note that the stream of a session was closed."""
        self._followers.lost(sender, session)
        return self._step(now_ms)

    def due(self, broker_id: int) -> Push | OutOfRange | None:
        """Return the next push to a follower, which includes batches from `from_offset` on if there are any,
        or None.

        OutOfRange must be sent as an answer: the log now starts later, and the session has ended.
        """
        return self._followers.due(broker_id)

    def owe(self, high_watermark: int) -> list[int]:
        """Return the followers that still lack this high watermark, which is by now a while old (rule 7).

        Handle the result like `LeaderEffects.push_to`.
        """
        return self._followers.owe(high_watermark)

    def pushed(self, broker_id: int, push: Push, next_offset: int) -> None:
        """Note that the push was sent with batches up to `next_offset`. Call `due` again for more."""
        self._followers.pushed(broker_id, push, next_offset)

    # --- effects --------------------------------------------------------------------------------------

    def _step(
        self, now_ms: int, asked: WantedIsr | None = None, *, is_tick: bool = False
    ) -> LeaderEffects[W]:
        """Determine the effects of an event. `asked` is a request to the controller that is sent in any
        case.
        """
        ends = self._ends
        before = self._ends.high_watermark
        isr = self.in_sync.committed.isr
        wanted = asked
        is_moving = False
        for follower in self._followers.all:
            if (
                follower.is_joining
                or follower.is_awaited
                or follower.went_back
                or follower.is_leaving
                or follower.broker_id not in isr
            ):
                self._review_isr_candidate(follower, now_ms)
                is_moving = True
        # A joining replica counts at once (rule 10), so the ISR is determined before the high watermark.
        # Usually no replica joins or leaves; lagging members are only checked in a tick.
        if wanted is None and (is_moving or is_tick):
            wanted = self._wanted_isr(now_ms, is_tick=is_tick)
        may_commit = has_enough = self.in_sync.has_enough
        if has_enough and self.in_sync.committed.has_elr:
            # The minimum was lowered. The ELR stays for as long as this leader has nothing to commit (rule
            # 13).
            may_commit = False
            if wanted is None and (before < ends.log_end or self._for_roll_call.heap):
                wanted = self.in_sync.want((), (), (), now_ms, clears_elr=True)
        if may_commit and before < ends.own_end and (end := self._committed_end()) > before:
            ends.high_watermark = end
        ends.check()
        has_moved = ends.high_watermark > before
        committed = self._for_high_watermark.reached(ends.high_watermark) if has_moved else []
        if self._for_log_start:
            committed += self._pop_log_start_waiters()
        if self._for_roll_call.heap and may_commit:
            committed += self._for_roll_call.reached(self._answered_roll_call())
        return LeaderEffects(
            has_moved,
            self._for_own_end.reached(ends.own_end) if self._for_own_end.heap else [],
            committed,
            [] if has_enough else self._pop_waiters_if_isr_too_small(),
            wanted,
            self._followers.newly_due(),
        )

    def _review_isr_candidate(self, follower: FollowerProgress, now_ms: int) -> None:
        """Determine whether a replica may join the ISR (rule 10). Commits then wait for it, so that it does
        not fall behind while another change is in progress. It may not lag more than a member: otherwise a
        replica that was removed for lagging would return at once, and block the high watermark again.
        """
        broker_id = follower.broker_id
        follower.went_back &= broker_id in self.in_sync.maximal
        may_join = (
            follower.has_session
            and broker_id not in self.in_sync.committed.isr
            and self.in_sync.is_eligible(broker_id, follower.broker_epoch)
            and not self.in_sync.is_avoided(broker_id)
            and not self._is_lagging(follower, now_ms)
        )
        follower.is_joining = may_join and (follower.is_joining or self._has_caught_up(follower))
        if follower.is_joining and follower.hold_for_keys(now_ms, is_needed=not self.in_sync.has_enough):
            follower.is_joining = may_join = False
        is_slow = broker_id in self.in_sync.committed.slow
        follower.is_awaited = may_join and is_slow and follower.end >= self.epoch_start

    def _has_caught_up(self, follower: FollowerProgress) -> bool:
        """Whether a follower has caught up, including deleted records (rule 7), which it would restore if it
        were elected.
        """
        return (
            follower.end >= max(self.high_watermark, self.epoch_start)
            and follower.log_start >= self._ends.log_start
        )

    def _wanted_isr(self, now_ms: int, *, is_tick: bool) -> WantedIsr | None:
        if self.in_sync.is_asking:
            return None
        joining = []
        leaving = set()
        unseated = set()
        for follower in self._followers.all:
            broker_id = follower.broker_id
            if follower.is_joining:
                joining.append(InSyncMember(broker_id, follower.broker_epoch, follower.reported_in))
            elif broker_id in self.in_sync.committed.isr:
                if follower.went_back:
                    unseated.add(broker_id)
                if (
                    follower.went_back
                    or follower.is_leaving
                    or (is_tick and self._is_lagging(follower, now_ms))
                ):
                    leaving.add(broker_id)
        if is_tick and self.in_sync.committed.avoided:
            leaving.update(self._slow_to_spare(leaving))
        return self.in_sync.want(joining, leaving, unseated, now_ms)

    def _slow_to_spare(self, leaving: set[int]) -> list[int]:
        """Return the slow members that the ISR can do without (rule 54). A member without a session may be
        dead, so it replaces none.
        """
        committed = self.in_sync.committed
        connected = {each.broker_id for each in self._followers.all if each.has_session}
        staying = committed.isr - leaving
        me = {self.term.broker_id}
        return (
            sorted(staying & committed.avoided - me)
            if committed.is_enough(staying & (connected | me))
            else []
        )

    def _committed_end(self) -> int:
        """Return the lowest end of all replicas that are in the ISR, may be in it already, or are about to
        join (rule 6).
        """
        end = self._ends.own_end
        maximal = self.in_sync.maximal
        for follower in self._followers.all:
            if follower.end < end and (
                follower.is_joining or follower.is_awaited or follower.broker_id in maximal
            ):
                end = follower.end
        return end

    def _pop_waiters_if_isr_too_small(self) -> list[W]:
        if len(self.in_sync.maximal) >= self.in_sync.committed.min_insync:
            return []
        return self._for_high_watermark.clear() + self._for_roll_call.clear()
