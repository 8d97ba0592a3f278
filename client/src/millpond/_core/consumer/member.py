"""A member of a consumer group: what it asks of its coordinator, and which partitions it reads.

The coordinator assigns partitions and revokes them (rules G2 to G7). A partition that the member holds goes
through these states:

    NEW -> READING -> REVOKED -> RELEASED -> confirmed to the coordinator, and forgotten

The invariants:

- A release is confirmed only once no commit of the partition waits to be sent or answered (rule G4).
- An older offset never reaches the coordinator after a newer one.
- `alive_until` counts from when a request was sent, so it ends before the coordinator's session (rule G7).

`_transport.consumer.membership` sends the requests that `take` returns, and passes the coordinator's messages
to `answered` and `changed`. `millpond.group_consumer` reads the consequences from `events`, and `assignment`
commits and releases. Times are seconds of the caller's clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond._core.backoff import Backoff
from millpond._core.consumer.commits import Commits, together
from millpond.wire.errors import CommitFenced, MillpondError, OperationTimeout, UnknownMember

HEARTBEAT_SECONDS: Final = 3.0
"""The longest interval between heartbeats. A short session lowers it, so that three fit in the session."""
HEARTBEAT_ANSWER_SECONDS: Final = 5.0
"""The timeout of a heartbeat, capped at half a session. After it, the member reconnects on a new stream."""
UNANSWERED_MAX: Final = 10
"""The most commits in a row that are sent without asking for an answer."""
ANSWER_SECONDS: Final = 10.0
"""The timeout of all other requests, whose answers may have to wait until the coordinator has stored them."""
RETRY: Final = Backoff(first_s=0.05, factor=2.0, max_s=1.0)

Partition = tuple[bytes, int]
"""A partition as its topic id and its number."""
CommitCallback = Callable[[MillpondError | None], None]
"""Called once with the outcome of a commit: None, or its error."""


class Position(NamedTuple):
    """The offset at which the group continues in a partition."""

    next_offset: int
    leader_epoch: int | None = None
    """The epoch of the last record read before the offset, if known. The next member uses it to detect that
    the log has lost records that were read.
    """
    note: str = ""
    """Text that a client of another protocol stores with the offset."""


OffsetsCallback = Callable[["Offsets"], None]
"""A callback for the committed offsets of the group. It is called once."""


# --- requests to the coordinator -----------------------------------------------------------------------


class Subscribed(NamedTuple):
    """A member's topics: given by name, or those that its pattern matches in this metadata version."""

    topics: tuple[str, ...]
    pattern: str = ""
    metadata_version: int = 0
    follows_skips: bool = False


class Join(NamedTuple):
    """Join the group, rejoin on a new stream, or change the subscription."""

    member_id: str
    previous_member_id: str
    """The id that this member has given up for its current one; empty if there is none."""
    is_returning: bool
    """Whether the group has accepted this id before."""
    to: Subscribed


class Heartbeat(NamedTuple):
    """A request that keeps the member's session alive."""


class Commit(NamedTuple):
    """Store the offsets at which the group continues."""

    epoch: int
    offsets: Mapping[Partition, Position]
    may_wait: bool
    """Whether the coordinator may delay the commit, because no caller waits for the answer."""


class Confirm(NamedTuple):
    """Confirm that the member has released revoked partitions."""

    epoch: int
    partitions: Sequence[Partition]


class FetchOffsets(NamedTuple):
    """Ask for the group's committed offsets."""

    partitions: Sequence[Partition]


class Leave(NamedTuple):
    """Leave the group."""


class ReportFailure(NamedTuple):
    """Say that the program has failed on a record. The request has no response (rule G15)."""

    epoch: int
    partition: Partition
    offset: int
    error_type: str
    message: str


Request = Join | Heartbeat | Commit | Confirm | FetchOffsets | ReportFailure | Leave


# --- messages from the coordinator ---------------------------------------------------------------------


class Assignment(NamedTuple):
    """All partitions that the member holds, and which of them are revoked."""

    epoch: int
    assigned: Sequence[Partition]
    revoked: Sequence[Partition]


class Change(NamedTuple):
    """Partitions that are newly assigned, are revoked, or no longer exist."""

    epoch: int
    assigned: Sequence[Partition] = ()
    revoked: Sequence[Partition] = ()
    removed: Sequence[Partition] = ()


class Fenced(NamedTuple):
    """The answer to a commit: partitions that the member does not hold."""

    partitions: Sequence[Partition] = ()
    is_renewed: bool = False
    """Whether the commit renewed the session, as a heartbeat does."""


class Offsets(NamedTuple):
    """The response to FetchOffsets. `skips` has the timestamps of skipped records by offset (rule G14)."""

    positions: Mapping[Partition, Position]
    skips: Mapping[Partition, Mapping[int, int]] = MappingProxyType({})
    reset_id: int = 0


Answer = Assignment | Fenced | Offsets | MillpondError | None


# --- events for the consumer ---------------------------------------------------------------------------


class StartReading(NamedTuple):
    """Read these partitions from these committed positions; None if the group has committed none."""

    offsets: Mapping[Partition, Position | None]
    unmoved: frozenset[Partition] = frozenset()
    """Partitions that this member lost when the group dropped it, and in which no other member has committed
    since. The member may continue where it had stopped (rule G7).
    """
    skips: Mapping[Partition, Mapping[int, int]] = MappingProxyType({})
    reset: frozenset[Partition] = frozenset()
    """Partitions that this member has read before the group's latest reset (rule G13)."""
    reset_id: int = 0


class Revoke(NamedTuple):
    """Stop handing out records of these partitions, finish the current record, and call `release`."""

    partitions: Sequence[Partition]


class PartitionsLost(NamedTuple):
    """Stop reading these partitions at once, without a commit: they are reassigned or deleted."""

    partitions: Sequence[Partition]
    is_fenced: bool
    """Whether the group has dropped the member, which joins again under a new id."""


class _State(Enum):
    NEW = auto()
    """The partition's committed offset is not known yet."""
    READING = auto()
    REVOKED = auto()
    """The consumer is finishing its records of the partition."""
    RELEASED = auto()
    """The release will be confirmed once the partition's offsets are committed."""


@dataclass(slots=True, eq=False)
class _Holding:
    """One assignment of a partition to this member.

    A partition that is assigned again gets a new object, so `is` tells whether an answer is about the current
    assignment.
    """

    state: _State = _State.NEW
    is_asked: bool = False
    """Whether a FetchOffsets or Confirm request for the partition is in flight."""
    committed: Position | None = None
    """The offset that the group has stored, as far as this member knows."""


class _SentRequest(NamedTuple):
    """A request that awaits its answer."""

    request: Request
    at: float
    concerns: Sequence[_Holding] = ()
    """For FetchOffsets and Confirm: the holdings of the request's partitions, in the same order."""
    answer_to: OffsetsCallback | None = None
    """For a FetchOffsets made by `ask`: who gets the answer."""


class Member:
    """One consumer's membership in its group. `draw_id` returns random ids, `jitter` random fractions."""

    def __init__(
        self,
        group: str,
        to: Subscribed,
        *,
        session_s: float,
        draw_id: Callable[[], str],
        jitter: Callable[[], float],
    ) -> None:
        self.group = group
        self.events: deque[StartReading | Revoke | PartitionsLost] = deque()
        """Events for the consumer, in order."""
        self.alive_until = 0.0
        """The end of the session by this member's count. Records may be handed out until then (rule G7)."""
        self.failure: MillpondError | None = None
        """The error with which the group has permanently refused this member."""
        self.epoch = 0
        """The latest epoch of the assignment that the coordinator has reported. Commits and confirmations
        name it (rule G6).
        """
        self.id = draw_id()
        self._previous_id = ""
        self._draw_id = draw_id
        self._jitter = jitter
        self._session_s = session_s
        self.held_up_at = 0.0
        """When data last crossed the link. A request or its answer may be waiting behind that data, so
        time-outs count from then (rule N4).
        """
        self._subscription = to
        self._accepted_subscription: Subscribed | None = None
        """The last subscription that the group accepted under this id. None: the member has not joined."""
        self._held: dict[Partition, _Holding] = {}
        self._positions_when_dropped: dict[Partition, tuple[Position | None, ...]] = {}
        """For each partition lost when the group dropped this member: every position that the group may have
        stored then. If the group still has one of these later, no other member has committed there.
        """
        self.reset_ids: dict[Partition, int] = {}
        """The group's latest reset when this member last began to read each partition."""
        self._reports: dict[Partition, ReportFailure] = {}
        """The failures that wait to be sent."""
        self._sent: dict[int, _SentRequest] = {}
        """The unanswered requests of the current stream, by request id."""
        self._last_request = 0
        self._is_connected = False
        self._is_in_touch = False
        """Whether the Join on the current stream was answered."""
        self._pending = Commits()
        """The offsets that wait to be sent."""
        self._committing: Commits | None = None
        """The commit that awaits its answer. There is only one, so that an older offset never follows a newer
        one.
        """
        self._unanswered: list[Commits] = []
        """Commits that were sent without asking for an answer. The next commit that asks repeats them."""
        self._questions: list[tuple[Sequence[Partition], OffsetsCallback]] = []
        """The calls of `ask` whose requests are not sent yet."""
        self._heartbeat_at = 0.0
        self._failures = 0
        self._retry_at = 0.0
        self._is_leaving = False
        self.has_left = False

    # --- the stream ------------------------------------------------------------------------------------

    @property
    def is_joined(self) -> bool:
        """Whether the group has accepted the member under its current id."""
        return self._accepted_subscription is not None

    @property
    def needs_stream(self) -> bool:
        """Whether the member needs a new stream, for instance because the group has dropped it."""
        return not self._is_connected

    def connected(self) -> None:
        """Note that a new stream to the coordinator is open."""
        assert not self._sent, "requests belong to one stream"
        self._is_connected = True
        self._is_in_touch = False

    def disconnected(self, *, is_unheard: bool = False) -> None:
        """Note that the stream has ended. Requests in flight are repeated on the next one, except those of
        `ask`.

        `is_unheard`: the broker has certainly carried out none of the stream's requests.
        """
        is_first_join_unanswered = not self.is_joined and self._is_sent(Join)
        if is_first_join_unanswered and not is_unheard:
            self._draw_another_id()  # the Join may have succeeded, and an id in use cannot join (rule G2)
        for sent in self._sent.values():
            for holding in sent.concerns:
                holding.is_asked = False
        self._sent.clear()
        self._is_connected = self._is_in_touch = False
        self._requeue_commits()

    def is_stalled(self, now: float) -> bool:
        """Whether the coordinator has not answered in time."""
        return any(now >= self._overdue_at(sent) for sent in self._sent.values())

    def _overdue_at(self, sent: _SentRequest) -> float:
        since = max(sent.at, self.held_up_at)
        if isinstance(sent.request, Heartbeat):
            return since + min(HEARTBEAT_ANSWER_SECONDS, self._session_s / 2)
        return since + ANSWER_SECONDS

    # --- what is sent ----------------------------------------------------------------------------------

    def take(self, now: float) -> list[tuple[int, Request]]:
        """Return the requests to send now, in order, each with its request id. The id 0 asks for no
        answer.
        """
        if not self._is_connected or self.has_left:
            return []
        # A stream begins with a Join, and nothing else is sent until that is answered.
        if not self._is_in_touch:
            if self._sent or now < self._retry_at:
                return []
            return [self._send(self._join(), now)]
        if now < self._retry_at:
            return self._heartbeat(now)
        return [*self._heartbeat(now), *self._due_requests(now)]

    def _due_requests(self, now: float) -> Iterable[tuple[int, Request]]:
        """Yield the requests other than heartbeats, and record each as sent."""
        if self._subscription != self._accepted_subscription and not self._is_sent(Join):
            yield self._send(self._join(), now)
        new = self._holdings_without_request(_State.NEW)
        if new:
            for holding in new.values():
                holding.is_asked = True
            yield self._send(FetchOffsets(tuple(new)), now, tuple(new.values()))
        while self._questions:
            partitions, on_offsets = self._questions.pop()
            yield self._send(FetchOffsets(partitions), now, answer_to=on_offsets)
        if self._committing is None and self._pending:
            yield self._take_commit(now)
        while self._reports:
            yield 0, self._reports.popitem()[1]
        released = self._holdings_without_request(_State.RELEASED)
        if released and not any(map(self._is_uncommitted, released)):
            for holding in released.values():
                holding.is_asked = True
            yield self._send(Confirm(self.epoch, tuple(released)), now, tuple(released.values()))
        if self._is_leaving and self._committing is None and not self._is_sent(Leave):
            yield self._send(Leave(), now)

    def _take_commit(self, now: float) -> tuple[int, Request]:
        """Build the next commit request from the pending offsets.

        An answer costs the coordinator as much as the commit does, so most commits that may wait ask for
        none. A commit asks when a heartbeat is nearly due, since its answer can renew the session, and after
        UNANSWERED_MAX commits without one.
        """
        may_wait = self._pending.may_wait and not self._is_leaving
        is_answer_due = now >= self._heartbeat_at - self._heartbeat_s / 3
        needs_answer = is_answer_due or len(self._unanswered) >= UNANSWERED_MAX
        if may_wait and not needs_answer:
            self._unanswered.append(self._pending)
            commits = self._pending
            self._pending = Commits()
            return 0, Commit(self.epoch, commits.offsets, may_wait)
        self._repeat_unanswered()
        self._committing = self._pending
        self._pending = Commits()
        return self._send(Commit(self.epoch, self._committing.offsets, may_wait), now)

    def _request_commit_answer(self) -> None:
        """Repeat the unanswered commits in one that asks for an answer."""
        if self._unanswered:
            self._repeat_unanswered()
            self._pending.may_wait = False

    def _repeat_unanswered(self) -> None:
        """Merge the commits that asked for no answer back into the pending one, whose offsets are newer."""
        self._pending = together(*self._unanswered, self._pending)
        self._unanswered.clear()

    def wake_at(self, now: float) -> float:
        """The next time at which a request may be due or may time out, without any other event."""
        times = [now + self._heartbeat_s, *map(self._overdue_at, self._sent.values())]
        if self._is_in_touch:
            times.append(self._heartbeat_at)
        if self._retry_at > now:
            times.append(self._retry_at)
        return min(times)

    @property
    def _heartbeat_s(self) -> float:
        return min(HEARTBEAT_SECONDS, self._session_s / 3)

    def _heartbeat(self, now: float) -> list[tuple[int, Request]]:
        """Return a heartbeat if one is due."""
        if now < self._heartbeat_at:
            return []
        self._request_commit_answer()  # so that the last commits before a pause are confirmed too
        self._heartbeat_at = now + self._heartbeat_s
        return [self._send(Heartbeat(), now)]

    def _join(self) -> Join:
        return Join(self.id, self._previous_id, self.is_joined, self._subscription)

    def _send(
        self,
        request: Request,
        now: float,
        concerns: Sequence[_Holding] = (),
        answer_to: OffsetsCallback | None = None,
    ) -> tuple[int, Request]:
        """Give a request its id, and record it as awaiting an answer."""
        self._last_request += 1
        self._sent[self._last_request] = _SentRequest(request, now, concerns, answer_to)
        return self._last_request, request

    def _is_sent(self, kind: type[Request]) -> bool:
        return any(isinstance(sent.request, kind) for sent in self._sent.values())

    def _holdings_without_request(self, state: _State) -> dict[Partition, _Holding]:
        return {key: held for key, held in self._held.items() if held.state is state and not held.is_asked}

    def _is_uncommitted(self, partition: Partition) -> bool:
        on_its_way = self._committing is not None and partition in self._committing.offsets
        return on_its_way or partition in self._pending.offsets

    # --- what is received ------------------------------------------------------------------------------

    def answered(self, request_id: int, answer: Answer, now: float) -> None:
        """Handle the coordinator's answer to a request."""
        sent = self._sent.pop(request_id, None)
        if sent is None:
            return
        if isinstance(answer, UnknownMember) and self._is_sent(Leave):
            # The Leave has taken effect. A heartbeat that was sent after it can be answered first.
            self.has_left = True
        elif isinstance(answer, UnknownMember):
            self._start_over()
        elif isinstance(answer, MillpondError):
            self._on_request_refused(sent, answer, now)
        else:
            self._failures = 0
            self._on_request_succeeded(sent, answer, now)

    def changed(self, change: Change) -> None:
        """Handle a change of the assignment."""
        self.epoch = max(self.epoch, change.epoch)
        self._lose(change.removed, is_fenced=False)
        for partition in change.assigned:
            self._held[partition] = _Holding()  # even if the member held the partition before
        self._revoke(change.revoked)

    def _on_request_succeeded(self, sent: _SentRequest, answer: Answer, now: float) -> None:
        match sent.request, answer:
            case Join() as join, Assignment() as assignment:
                self._on_joined(join, assignment, sent.at, now)
            case Heartbeat(), _:
                self._extend_session(sent.at)
            case Commit(), Fenced(fenced, is_renewed):
                if is_renewed:
                    self._extend_session(sent.at)
                commits = self._committing
                self._committing = None
                assert commits is not None, "it was on its way"
                for partition in commits.offsets.keys() & self._held.keys() - set(fenced):
                    self._held[partition].committed = commits.offsets[partition]
                for partitions, on_result in commits.waiting:
                    if partitions & set(fenced):
                        on_result(CommitFenced(group=self.group))
                    else:
                        on_result(None)
            case FetchOffsets(), Offsets() as offsets if sent.answer_to is not None:
                sent.answer_to(offsets)
            case FetchOffsets(partitions=partitions), Offsets() as offsets:
                self._start_reading(partitions, sent.concerns, offsets)
            case Confirm(partitions=partitions), _:
                for partition, holding in zip(partitions, sent.concerns, strict=True):
                    if self._held.get(partition) is holding:
                        del self._held[partition]
            case Leave(), _:
                self.has_left = True
            case _:
                pass  # an answer of the wrong kind is ignored

    def _extend_session(self, sent_at: float) -> None:
        self.alive_until = max(self.alive_until, sent_at + self._session_s)
        # The next heartbeat is put off a little beyond its interval: an answered commit makes it unnecessary,
        # and that commit may be late.
        self._heartbeat_at = max(self._heartbeat_at, sent_at + 1.2 * self._heartbeat_s)

    def _on_joined(self, join: Join, assignment: Assignment, sent_at: float, now: float) -> None:
        """Bring the holdings in line with the full assignment that answers a Join."""
        if not join.is_returning:
            self.alive_until = sent_at + self._session_s
        self._accepted_subscription = join.to
        self._is_in_touch = True
        self._previous_id = ""
        if join.is_returning:
            self._heartbeat_at = min(self._heartbeat_at, now)  # `alive_until` has not moved: renew it now
        else:
            self._heartbeat_at = now + self._heartbeat_s
        self.epoch = max(self.epoch, assignment.epoch)
        assigned = set(assignment.assigned)
        self._lose([partition for partition in self._held if partition not in assigned], is_fenced=False)
        revoked = set(assignment.revoked)
        for partition in assignment.assigned:
            holding = self._held.get(partition)
            given_up = holding is not None and holding.state in (_State.REVOKED, _State.RELEASED)
            is_assigned_again = given_up and partition not in revoked
            if holding is None or is_assigned_again:
                # The partition was assigned while the member was disconnected. Other members may have
                # advanced its offset, so the offset is fetched.
                self._held[partition] = _Holding()
        self._revoke(assignment.revoked)

    def _start_reading(
        self,
        partitions: Sequence[Partition],
        holdings: Sequence[_Holding],
        offsets: Offsets,
    ) -> None:
        """Handle the committed offsets of NEW partitions. Those revoked or lost meanwhile are ignored."""
        starts = {}
        unmoved = set()
        reset = set()
        for partition, holding in zip(partitions, holdings, strict=True):
            if self._held.get(partition) is holding and holding.state is _State.NEW:
                holding.state = _State.READING
                holding.is_asked = False
                starts[partition] = holding.committed = offsets.positions.get(partition)
                if self.reset_ids.get(partition, offsets.reset_id) != offsets.reset_id:
                    reset.add(partition)
                self.reset_ids[partition] = offsets.reset_id
                if holding.committed in self._positions_when_dropped.pop(partition, ()):
                    unmoved.add(partition)
        if starts:
            self.events.append(
                StartReading(
                    starts, frozenset(unmoved - reset), offsets.skips, frozenset(reset), offsets.reset_id
                )
            )

    def _revoke(self, partitions: Iterable[Partition]) -> None:
        """Revoke partitions. One that is not read yet is released at once, without the consumer."""
        revoked = []
        for partition in partitions:
            holding = self._held.get(partition)
            if holding is None:
                continue
            if holding.state is _State.NEW:
                holding.state = _State.RELEASED
                holding.is_asked = False
            elif holding.state is _State.READING:
                holding.state = _State.REVOKED
                revoked.append(partition)
        if revoked:
            self.events.append(Revoke(revoked))

    def _on_request_refused(self, sent: _SentRequest, error: MillpondError, now: float) -> None:
        """Retry a refused request after a pause if the error is transient.

        Otherwise a commit fails to its callers, a question of `ask` is dropped, and any other request fails
        the member. A refused heartbeat or Leave needs nothing more.
        """
        for holding in sent.concerns:
            holding.is_asked = False
        if isinstance(sent.request, Heartbeat):
            return
        is_transient = error.retriable or isinstance(error, OperationTimeout)
        if is_transient:
            self._failures += 1
            self._retry_at = now + RETRY.delay_s(self._failures, self._jitter())
            if error.refresh_metadata or isinstance(sent.request, Join):
                self._is_connected = False  # another broker may be the coordinator by now
        if isinstance(sent.request, Commit):
            if is_transient:
                self._requeue_commits()
            else:
                commits = self._committing
                self._committing = None
                assert commits is not None, "it was on its way"
                commits.fail(error)
        elif isinstance(sent.request, Leave):
            self.has_left = True  # the session ends by itself
        elif not is_transient and sent.answer_to is None:
            self.failure = error

    def _start_over(self) -> None:
        """Rejoin under a new id, after the group has dropped this member."""
        for partition, holding in self._held.items():
            if holding.state is not _State.NEW:
                unstored = (*self._unanswered, self._committing, self._pending)
                positions = [
                    commit.offsets[partition] for commit in unstored if commit and partition in commit.offsets
                ]
                self._positions_when_dropped[partition] = (holding.committed, *positions)
        self._lose(list(self._held), is_fenced=True)
        self._repeat_unanswered()
        for commits in (self._committing, self._pending):
            if commits is not None:
                commits.fail(CommitFenced(group=self.group))
        self._committing = None
        self._pending = Commits()
        self._sent.clear()
        self._accepted_subscription = None
        self.has_left = self._is_leaving
        self.alive_until = 0.0
        self._draw_another_id()
        self._is_connected = self._is_in_touch = False

    def _draw_another_id(self) -> None:
        self._previous_id = self.id
        self.id = self._draw_id()

    def _lose(self, partitions: Sequence[Partition], *, is_fenced: bool) -> None:
        """Forget partitions and their pending offsets, and tell the consumer of those that it was reading."""
        lost = []
        for partition in partitions:
            holding = self._held.pop(partition, None)
            if holding is not None and holding.state in (_State.READING, _State.REVOKED):
                lost.append(partition)
            for commits in (*self._unanswered, self._pending):
                commits.offsets.pop(partition, None)
        if lost:
            self.events.append(PartitionsLost(lost, is_fenced))

    def _requeue_commits(self) -> None:
        """Queue the offsets in flight to be sent again, unless there are newer ones."""
        self._repeat_unanswered()
        if self._committing is not None:
            for partition in self._committing.offsets.keys() - self._held.keys():
                del self._committing.offsets[partition]
            self._pending = together(self._committing, self._pending)
            self._committing = None

    # --- what the consumer says ------------------------------------------------------------------------

    def subscribe(self, to: Subscribed) -> None:
        """Change the subscription. A newer metadata version alone is not a change."""
        if to._replace(metadata_version=0) != self._subscription._replace(metadata_version=0):
            self._subscription = to

    def holds(self, partition: Partition) -> bool:
        """Whether offsets of the partition can be committed."""
        holding = self._held.get(partition)
        return holding is not None and holding.state in (_State.READING, _State.REVOKED)

    def commit(
        self,
        offsets: Mapping[Partition, Position],
        on_result: CommitCallback | None = None,
        *,
        may_wait: bool = False,
    ) -> None:
        """Commit these offsets with the next request. `on_result` is called with None, or with the error.

        If the member does not hold all of the partitions, `on_result` gets CommitFenced at once, and the
        others are still committed. Commits that `may_wait` cost the coordinator less.
        """
        if not all(map(self.holds, offsets)):
            if on_result is not None:
                on_result(CommitFenced(group=self.group))
            offsets = {key: offset for key, offset in offsets.items() if self.holds(key)}
            on_result = None
        self._pending.offsets.update(offsets)
        self._pending.may_wait &= may_wait
        if on_result is not None:
            self._pending.waiting.append((frozenset(offsets), on_result))

    def report_failure(self, partition: Partition, offset: int, error_type: str, message: str) -> None:
        """Tell the group of a record on which the program has failed, unless the stream breaks first."""
        if self.holds(partition):
            self._reports[partition] = ReportFailure(self.epoch, partition, offset, error_type, message)

    def release(self, partitions: Iterable[Partition]) -> None:
        """Release revoked partitions, which the consumer has finished and committed."""
        self._request_commit_answer()
        if self._pending:  # without an answer it would be repeated, perhaps once a partition has come back
            self._pending.may_wait = False
        for partition in partitions:
            holding = self._held.get(partition)
            if holding is not None and holding.state is _State.REVOKED:
                holding.state = _State.RELEASED

    @property
    def is_committed(self) -> bool:
        """Whether every offset that was passed to `commit` has had its answer."""
        return self._committing is None and not self._pending and not self._unanswered

    def ask(self, partitions: Sequence[Partition], on_offsets: OffsetsCallback) -> None:
        """Request the group's committed offsets of these partitions, for `on_offsets`. If the stream breaks
        or the request is refused, that is never called.
        """
        self._questions.append((partitions, on_offsets))

    def leave(self) -> None:
        """Leave the group once everything is committed."""
        self._request_commit_answer()
        self._is_leaving = True
        may_be_member = self.is_joined or self._is_sent(Join)
        if not may_be_member:
            self.has_left = True
