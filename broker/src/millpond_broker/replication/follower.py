"""Follows the leader of one partition: applies the decisions of the `Follower` machine to the log, and tells
the leader the results.

There is one `Following` for each leader epoch. It appends and trims on the event loop. Truncating and
emptying the log would block, so `log_tasks` does those in another thread. The invariants:

- Each batch is verified before it is appended (rule 15).
- The leader is told only a log start that is durable (rule 7).

`roles` creates a `Following`, and `follower_stream` passes it the leader's messages.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from millpond.wire.errors import CorruptBatch, MillpondError, StorageFailed, StorageFull, UnsupportedFormat
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.replication.follower import (
    NO_EFFECTS,
    Follower,
    FollowerEffects,
    FollowerFault,
    FollowerState,
)
from millpond_broker.core.replication.messages import Acknowledgement, Answer, FetchPosition, Push, Serving
from millpond_broker.observe.logs import event
from millpond_broker.replication.deletion_guard import DeletionGuard
from millpond_broker.storage.log import Log
from millpond_broker.storage.replica import parse_push

_log: Final = logging.getLogger(__name__)

POSITION_BACKOFF: Final = Backoff.doubling(0.02, 0.5)
"""The backoff before resending a fetch position that the leader rejected, usually because it has not learned
of this leader epoch yet. It also applies before retrying a write to a full disk.
"""


class FollowingReplica(Protocol):
    """What a follower needs from its `Partition`."""

    name: TopicPartition
    log: Log | None
    """None while another thread works on the log."""

    @property
    def key(self) -> tuple[bytes, int]:
        """The topic id and the partition number."""

    @property
    def deletion_guard(self) -> DeletionGuard:
        """Decides how far the replica adopts its leader's log start."""

    def note_arrival(self, offset: int, *, is_new: bool) -> None:
        """Note when batches have arrived (rule G8)."""

    def wake_watchers(self) -> None:
        """Wake the consumers that wait to read from this replica."""


class LeaderLink(Protocol):
    """The open stream to the leader. Messages arrive in the order of these calls."""

    def report(self, key: tuple[bytes, int], report: FetchPosition) -> None:
        """Send a partition's fetch position."""

    def acknowledge(self, key: tuple[bytes, int], acknowledgement: Acknowledgement) -> None:
        """Send a partition's acknowledgement."""


@dataclass(frozen=True, kw_only=True, slots=True)
class FollowerCallbacks:
    """What a follower asks its broker to do for its partition. None of these calls block."""

    request_sync: Callable[[], None]
    """Schedule a sync of the log, or its repair if it has failed."""
    request_writes: Callable[[], None]
    """Have the log's postponed writes made soon, and then call `Following.written`."""
    truncate: Callable[[int, bool], None]
    """`truncate(offset, sets_aside)`: truncate the log in another thread, then call `Following.log_ready`."""
    clear: Callable[[int, bool], None]
    """Like `truncate`, but delete all records, so that the log starts at the offset."""
    cannot_write: Callable[[], None]
    """Report that a write was rejected for lack of disk space or file descriptors."""
    leave_isr: Callable[[], None]
    """Ask the controller to remove this replica from the ISR and the ELR."""
    on_served: Callable[[Log, Serving], None]
    """The leader opened a session. Its response says whether there is producer state to fetch
    (rule 16).
    """
    push_again: Callable[[], None]
    """Redeliver the pushes for which `Following.pushed` has returned False."""
    on_end: Callable[[], None]
    """The replica has stopped following in this leader epoch."""


class Following:
    """Follows one partition's leader in one leader epoch."""

    def __init__(
        self, partition: FollowingReplica, machine: Follower, callbacks: FollowerCallbacks, *, known_in: int
    ) -> None:
        """`machine` must reflect the current state of the log. `known_in` is the leader epoch from which the
        machine's high watermark is known.
        """
        self._partition = partition
        self._machine = machine
        self._callbacks = callbacks
        self.known_in_epoch = known_in
        # Whether a push waits for a postponed write that must precede its batches (rule 70).
        self._is_push_waiting = False
        # Whether the leader was told a stale log start, because the true one was not durable.
        self._is_log_start_pending = False
        # None while there is no stream.
        self._link: LeaderLink | None = None
        # The timer that reports the position again, and the number of reports since a push was last accepted.
        self._retry_timer: asyncio.TimerHandle | None = None
        self._retries = 0
        # Whether the replica stays out of the ISR until `resume`, because its disk is stalled or full.
        self._is_withdrawn = False
        # Whether the replica was in the ELR at the last `check_leader`.
        self._was_eligible = False
        # Why the last append failed, for the next position report; empty after an append has succeeded.
        self._write_error = ""
        # The high watermark that readers were last woken for.
        self._shown_high_watermark = machine.high_watermark
        self.settled_below = 0
        """The tombstone removal offset, as reported by the leader: compaction may remove tombstones below it
        (rule 43).
        """

    @property
    def leader_epoch(self) -> int:
        """The epoch of the leader that is followed."""
        return self._machine.leader_epoch

    @property
    def session(self) -> int:
        """The session of the latest position report."""
        return self._machine.session

    @property
    def state(self) -> FollowerState:
        """The state of the machine."""
        return self._machine.state

    def serves(self, leader_epoch: int) -> bool:
        """Whether this replica follows the leader of this epoch with a matching log, so that consumers may
        read from it.
        """
        return self.leader_epoch == leader_epoch and self.state is FollowerState.FOLLOWING

    @property
    def high_watermark(self) -> int:
        """The leader's high watermark, limited to the end of this log (rule 7)."""
        return self._machine.high_watermark

    def end(self) -> None:
        """Stop following. Nothing happens afterwards."""
        self._cancel_retry()
        self._link = None
        self._callbacks.on_end()

    # --- the stream -----------------------------------------------------------------------------------

    def connected(self, link: LeaderLink) -> None:
        """Start following on a stream to the leader that was just opened."""
        self._link = link
        self._send_position()

    def disconnected(self) -> None:
        """Handle the end of the stream to the leader."""
        self._link = None
        self._apply_effects(self._machine.interrupted())
        self._partition.wake_watchers()  # wakes readers, whom this replica no longer serves

    def answered(self, answer: Answer) -> None:
        """Handle the leader's response to a position report, or the end of a session."""
        log = self._partition.log
        if log is None:
            return  # the log is being truncated, so the session is over
        if isinstance(answer, Serving):
            answer = replace(answer, log_start=self._limit_deletion(answer.log_start, log))
        effects = self._machine.answered(answer, log.epochs)
        if self.state is FollowerState.FOLLOWING:
            self.known_in_epoch = self.leader_epoch
            is_of_this_session = answer.leader_epoch == self.leader_epoch and answer.session == self.session
            if isinstance(answer, Serving) and is_of_this_session:
                self._callbacks.on_served(log, answer)
        self._apply_effects(effects)

    def pushed(self, push: Push, data: bytes) -> bool:
        """Append the batches that the leader has pushed. Return True if the push was handled, even by
        dropping it. Return False if the stream has to keep it until `FollowerCallbacks.push_again`.
        """
        log = self._partition.log
        if log is None:
            return True  # the log is being truncated, so the session is over
        if push.log_start > log.log_start:
            push = push._replace(log_start=self._limit_deletion(push.log_start, log))
        if not data:
            self._retries = 0
            self._apply_effects(self._machine.pushed(push, None))
            return True
        if push.leader_epoch != self._machine.leader_epoch or push.session != self._machine.session:
            return True  # the push belongs to an earlier session and is not parsed (rule 37)
        self.settled_below = push.settled_below
        try:
            parsed = parse_push(data)
        except (CorruptBatch, UnsupportedFormat) as error:
            # Damaged by the leader's disk or in transit, or written by a newer version. Ask for it again.
            self._log_failure("push_refused", error)
            self._interrupt_and_retry()
            return True
        effects = self._machine.pushed(push, parsed.bounds)
        if not effects.append:
            self._apply_effects(effects)
            return True
        # Keep the lowest `cleaned_to` of all pushes since the log was empty (rule 43).
        if log.last_epoch is None or push.cleaned_to < log.copied_cleaned_to:
            log.copied_cleaned_to = push.cleaned_to
        try:
            if push.settled_below:
                log.adopt_settled(push.settled_below)
            if push.compacted_to:
                log.adopt_compacted(push.compacted_to)
            if not log.prepare_replica(parsed):
                self._is_push_waiting = True
                self._callbacks.request_writes()
                return False
            log.append_replica(parsed)
        except (StorageFull, StorageFailed, CorruptBatch, UnsupportedFormat) as error:
            if push.confirmation and log.failure is None:
                # Acknowledge the confirmation: even without disk space, this replica follows (rule 49).
                self._send_to_leader(self._machine.synced(log.position()))
            self._handle_log_failure(log, error)
            return True
        base_offset = parsed.bounds.base_offset
        self._partition.note_arrival(base_offset, is_new=base_offset >= push.high_watermark)
        self._retries = 0
        self._write_error = ""
        self._callbacks.request_sync()
        self._apply_effects(self._machine.appended(log.position()))
        return True

    def _limit_deletion(self, log_start: int, log: Log) -> int:
        """Return the leader's log start, or a lower one if the local clock says that the records have not
        expired (rule 45).
        """
        if not log.log_start < log_start <= log.log_end:
            return log_start
        partition = self._partition
        return partition.deletion_guard.log_start_to_follow(
            partition.name, log, log_start, self._ask_for_log_start
        )

    def _ask_for_log_start(self) -> None:
        """Report the position again, now that the deletion guard can decide. The response repeats the
        leader's log start, for which an idle partition gets no further push.
        """
        if self._link is not None and self.state is FollowerState.FOLLOWING:
            self._interrupt_and_retry()

    # --- the log and the metadata ---------------------------------------------------------------------

    def advance(self) -> None:
        """Acknowledge what has become durable in the log."""
        log = self._partition.log
        if log is None:
            return
        position = log.position()
        if position != self._machine.position:
            self._apply_effects(self._machine.synced(position))

    def written(self, log: Log, error: MillpondError | None) -> None:
        """Resume what was waiting for the log's postponed writes. `error` says why they failed."""
        if self._is_log_start_pending and error is None:
            self._is_log_start_pending = False
            self._apply_effects(self._machine.start_stored(log.position()))
        if self._is_push_waiting:
            self._is_push_waiting = False
            if error is not None:
                self._handle_log_failure(log, error)
            self._callbacks.push_again()

    def log_ready(self) -> None:
        """Resume after the log was durably truncated or emptied, or reopened after a failure."""
        log = self._partition.log
        assert log is not None, "a log that is ready has been handed back"
        if self.state in (FollowerState.TRUNCATING, FollowerState.IDLE):
            self._apply_effects(self._machine.truncated(log.position()))
            self._send_position()

    def log_failed(self) -> None:
        """Pause because the log has failed. Nothing is appended until it is reopened."""
        self._cancel_retry()
        self._apply_effects(self._machine.interrupted())

    def log_corrupt(self) -> None:
        """Handle damage that was found in the log (rule 15)."""
        if self.state is not FollowerState.LEAVING:
            self._apply_effects(self._machine.corrupt())

    def withdraw(self) -> None:
        """Leave the ISR and stay out until `resume`, because the disk is stalled or full (rule 40)."""
        self._is_withdrawn = True
        self._cancel_retry()
        self._apply_effects(self._machine.withdraw())

    def resume(self) -> None:
        """The disk works again: rejoin the ISR like any other replica (rule 10)."""
        self._is_withdrawn = False
        self._send_position()

    def saw(self, partition_epoch: int, floor: int, *, is_member: bool) -> None:
        """Pass on newer metadata of the same leader epoch, as `Follower.saw`."""
        effects = self._machine.saw(partition_epoch, floor, is_member=is_member)
        if effects.report is not None and self._link is None:
            self._machine.interrupted()  # the report is sent once there is a stream
        else:
            self._apply_effects(effects)

    def check_leader(self, *, is_eligible: bool) -> None:
        """Report the position again when this replica enters the ELR. If the stream has silently stopped
        carrying anything, the missing response shows that (rule 51).
        """
        has_entered_elr = is_eligible and not self._was_eligible
        if has_entered_elr and self.state is FollowerState.FOLLOWING:
            self._interrupt_and_retry()
        self._was_eligible = is_eligible

    def producer_state_fetched(self) -> None:
        """Report the position again, which tells the leader that this replica has fetched producers or
        idempotency keys (rule 16).
        """
        if self.state in (FollowerState.REPORTING, FollowerState.FOLLOWING):
            self._interrupt_and_retry()

    # --- effects --------------------------------------------------------------------------------------

    def _send_position(self) -> None:
        self._cancel_retry()
        log = self._partition.log
        is_log_ready = log is not None and log.failure is None
        if self._link is None or not is_log_ready:
            return
        self._apply_effects(self._machine.begin())
        if self._is_withdrawn:  # tell a new leader, which would otherwise wait for this replica
            self._apply_effects(self._machine.withdraw())

    def _send_position_later(self) -> None:
        if self._retry_timer is None and not self._is_withdrawn:
            pause_s = POSITION_BACKOFF.pause_s(self._retries)
            self._retry_timer = asyncio.get_running_loop().call_later(pause_s, self._send_position)
            self._retries += 1

    def _cancel_retry(self) -> None:
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None

    def _interrupt_and_retry(self) -> None:
        """End the session, and open another after a pause."""
        self._apply_effects(self._machine.interrupted())
        self._send_position_later()

    def _apply_effects(self, effects: FollowerEffects) -> None:
        """Carry out the effects that the machine asks for, in order."""
        partition = self._partition
        if self._machine.high_watermark != self._shown_high_watermark:
            self._shown_high_watermark = self._machine.high_watermark
            partition.wake_watchers()
        if effects is NO_EFFECTS:
            return
        while effects.trim_to is not None:
            log = partition.log
            assert log is not None, "the log is not being truncated"
            self._send_to_leader(effects)
            try:
                log.trim(effects.trim_to)
            except MillpondError as error:
                self._handle_log_failure(log, error)
                return
            effects = self._machine.trimmed(log.position())
        if effects.acknowledge or effects.report:
            self._send_to_leader(effects)
        if effects.truncate_to is not None:
            event(_log, logging.INFO, "log_cut", log=str(partition.name), offset=effects.truncate_to)
            self._callbacks.truncate(effects.truncate_to, effects.sets_aside)
        if effects.empty_at is not None:
            event(_log, logging.WARNING, "log_emptied", log=str(partition.name), offset=effects.empty_at)
            self._callbacks.clear(effects.empty_at, effects.sets_aside)
        if effects.begin_later:
            self._send_position_later()
        if effects.fault is not None:
            self._handle_fault(effects.fault)

    def _send_to_leader(self, effects: FollowerEffects) -> None:
        link = self._link
        if link is None:
            return
        if effects.report is not None:
            link.report(self._partition.key, self._completed(effects.report))
        acknowledgement = effects.acknowledge
        if acknowledgement is not None:
            log_start = acknowledgement.log_start
            if log_start and (stored := self._stored_start(log_start)) < log_start:
                acknowledgement = acknowledgement._replace(log_start=stored)
            link.acknowledge(self._partition.key, acknowledgement)

    def _completed(self, report: FetchPosition) -> FetchPosition:
        """Add to a position report what the machine does not know of the log and the disk."""
        log = self._partition.log
        cleaned_to = 0 if log is None else log.copied_cleaned_to
        log_start = self._stored_start(report.log_start)
        report = replace(report, write_error=self._write_error, cleaned_to=cleaned_to, log_start=log_start)
        if log is None or not log.producers.lacks_any_below:
            return report
        return replace(
            report,
            lacks_keys_below=log.producers.lacks_any_below,
            lacks_producers=log.producers.lacks_below > 0,
        )

    def _stored_start(self, log_start: int) -> int:
        """Return the part of this log start that no crash can undo (rule 7). If that is less, `written`
        reports the rest once it is stored.
        """
        log = self._partition.log
        if log is None or log_start <= log.stored_start:
            return log_start
        if not self._is_log_start_pending:
            self._is_log_start_pending = True
            self._callbacks.request_writes()
        return log.stored_start

    def _handle_fault(self, fault: FollowerFault) -> None:
        self._log_failure("follower_stopped", fault.value)
        if fault in (FollowerFault.BAD_BYTES, FollowerFault.BEGINS_ANEW):
            self._callbacks.leave_isr()

    def _handle_log_failure(self, log: Log, error: MillpondError) -> None:
        """Handle an operation on the log that failed completely or partly."""
        self._log_failure("replica_not_written", error)
        if log.corruption is not None:
            self.log_corrupt()
        elif log.failure is not None:
            self.log_failed()
            self._callbacks.request_sync()  # this also schedules the repair of failed logs
        else:
            if isinstance(error, StorageFull | StorageFailed):
                if isinstance(error, StorageFull):
                    self._write_error = "no space left"
                else:
                    self._write_error = error.reason
                self._callbacks.cannot_write()
            self._interrupt_and_retry()

    def _log_failure(self, name: str, error: object) -> None:
        event(
            _log,
            logging.WARNING,
            name,
            log=str(self._partition.name),
            leader_epoch=self.leader_epoch,
            position=str(self._machine.position),
            error=str(error),
        )
