"""Kafka's classic group protocol as a state machine: a request and the time go in, and answers come out.

Members join, and one of them, the *leader*, is told about all members. The leader supplies the assignment,
and each member gets its part when it asks with SyncGroup. The machine knows nothing about topics: what
members and their leader tell each other is opaque bytes.

The machine does no I/O and has no clock. Times are seconds of a monotonic clock. A request that may have to
wait comes with a *waiter*, which is any object that identifies the request in its answer. After each call,
`take_answers` returns the answers to send, and `next_tick_at` is the latest time at which to call `tick`.

`group.Group` owns the machine, and is discarded when the group has no members. Offsets are not kept here.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from millpond_gateway.kafka.groups.members import (
    Answer,
    Code,
    Join,
    JoinResult,
    Member,
    MemberRow,
    Protocol,
    State,
    Sync,
    SyncResult,
    size_of,
)

MEMBERS_MAX: Final = 1000
"""The limit of members in one group, as for the SDK's groups."""
METADATA_BYTES_MAX: Final = 16 << 20
"""The limit for the metadata of all members of a group, which their leader gets in one answer."""
SESSION_SECONDS_MIN: Final = 6.0
SESSION_SECONDS_MAX: Final = 30 * 60.0
"""The range of session timeouts, as on a Kafka broker."""
REBALANCE_SECONDS_MAX: Final = 60 * 60.0
"""One member can hold up the others for at most this long."""
HURRY_SECONDS: Final = 5.0
"""The least time that a rebalance waits for members."""
RETURN_SECONDS: Final = 4.0
"""How long a group waits for its members from another gateway. Clients send a heartbeat every three seconds.
"""
GENERATION_MAX: Final = 1 << 30
"""The highest generation number that a group takes over from returning members."""
GATHER_SECONDS: Final = 0.3
"""How long a new group waits after each new member, so that members that start together are assigned in one
rebalance.
"""
GATHER_SECONDS_MAX: Final = 3.0
"""The limit for that wait in total, counted from the first member."""

SameSubscription = Callable[[bytes, bytes], bool]


def _is_equal(one: bytes, other: bytes) -> bool:
    return one == other


class GroupMachine:
    """The rebalance state machine of one classic group. `draw_id` returns random text for member ids.
    `same_subscription` says whether two versions of a member's metadata ask for the same topics.
    """

    def __init__(self, draw_id: Callable[[], str], same_subscription: SameSubscription = _is_equal) -> None:
        self.state = State.EMPTY
        self.generation = 0
        self.protocol_type: str | None = None
        self.protocol: str | None = None
        self.leader = ""
        self.members: dict[str, Member] = {}
        """The members by id, in the order in which they joined."""
        self._draw_id = draw_id
        self._same_subscription = same_subscription
        self._static: dict[str, str] = {}
        """Member ids by instance id."""
        self._promised: dict[str, float] = {}
        """The ids of *pending* members, each with the deadline for its join. A pending member has been given
        an id with MEMBER_ID_REQUIRED, or is expected from another gateway.
        """
        self._supporting: Counter[str] = Counter()
        """How many members support each protocol."""
        self._size = 0
        """The size of all members' metadata."""
        self._answers: list[Answer] = []
        self._began_at = 0.0
        """When the present phase began: the wait for members to join again, or the wait for them to ask for
        their assignment.
        """
        self._gathers_until = 0.0
        """Until when a new group waits for further members before it answers the joins."""
        self._held_until = 0.0
        """No join is answered before this time. `delay_joins_until` sets it."""
        self._returns_until = 0.0
        """Until when the group waits for members from another gateway. 0 if none has been expected."""
        self._waits_until = math.inf
        """The owner's limit for how long a rebalance waits. `set_rebalance_deadline` sets it."""
        self.has_begun = False
        """Whether the group has completed a generation at this gateway."""

    def take_answers(self) -> list[Answer]:
        """Return the answers that have accumulated since the last call."""
        answers = self._answers
        self._answers = []
        return answers

    @property
    def has_pending_members(self) -> bool:
        """Whether any pending member may still join."""
        return bool(self._promised)

    @property
    def is_taking_over(self) -> bool:
        """Whether the group's first members come from another gateway."""
        return self._returns_until > 0.0 and not self.has_begun

    def expect_member(self, member_id: str, generation: int, now: float) -> bool:
        """Expect a member from another gateway. Returns whether it may rejoin.

        It may rejoin if the group has had no generation at this gateway yet. All members then rejoin with the
        partitions that they own, so that no member loses a partition.
        """
        # The member may have to wait until brokers have given up on the other gateway.
        if member_id in self._promised:
            self.extend_pending(member_id, now + SESSION_SECONDS_MIN)
            return True
        if self.has_begun or len(self.members) + len(self._promised) >= MEMBERS_MAX:
            return False
        if member_id in self.members:
            return False
        self._returns_until = self._returns_until or now + RETURN_SECONDS
        self._promised[member_id] = now + SESSION_SECONDS_MIN
        self.generation = max(self.generation, min(generation, GENERATION_MAX))
        return True

    def is_returning(self, member_id: str, generation: int) -> bool:
        """Whether this member is expected from another gateway or has rejoined, and no later generation than
        its own is known. That holds only until the group's first generation at this gateway.
        """
        is_here = member_id in self._promised or member_id in self.members
        return is_here and self.is_taking_over and generation >= self.generation

    def extend_pending(self, member_id: str, until: float) -> None:
        """Extend the deadline of a pending member that has arrived but cannot join yet."""
        if member_id in self._promised:
            self._promised[member_id] = max(self._promised[member_id], until)

    # --- joining ----------------------------------------------------------------------------------------

    def join(self, waiter: object, request: Join, now: float) -> None:
        """Handle JoinGroup. It is answered once all members have joined."""
        code = self._check_join(request)
        if code is Code.NONE and request.instance_id is not None and not request.member_id:
            known = self._static.get(request.instance_id)
            if known is not None:
                self._replace_static_member(self.members[known], waiter, request, now)
                return
        if code is Code.NONE and request.member_id and request.member_id not in self._promised:
            code = self._check_member(request.member_id, request.instance_id)
            if code is Code.NONE:
                self._rejoin(self.members[request.member_id], waiter, request, now)
                return
        if code is not Code.NONE:
            self._answers.append(Answer(waiter, JoinResult(code, request.member_id)))
            return
        member_id = (
            request.member_id or f"{(request.instance_id or request.client_id)[:200]}-{self._draw_id()}"
        )
        if not request.member_id and request.instance_id is None and request.knows_ids:
            self._promised[member_id] = now + SESSION_SECONDS_MIN
            self._answers.append(Answer(waiter, JoinResult(Code.MEMBER_ID_REQUIRED, member_id)))
            return
        self._promised.pop(member_id, None)
        self._add_member(member_id, waiter, request, now)

    def _check_join(self, request: Join) -> Code:
        """Check a join's session timeout, protocols and size."""
        if not SESSION_SECONDS_MIN <= request.session_s <= SESSION_SECONDS_MAX:
            return Code.INVALID_SESSION_TIMEOUT
        if not request.protocol_type or not request.protocols:
            return Code.INCONSISTENT_GROUP_PROTOCOL
        known = self.members.get(request.member_id or self._static.get(request.instance_id or "", ""))
        others = len(self.members) - (known is not None)
        own = () if known is None else known.protocols
        if others and request.protocol_type != self.protocol_type:
            return Code.INCONSISTENT_GROUP_PROTOCOL
        # The member has to offer a protocol that all other members support.
        if others and not any(
            self._supporting[each.name] - any(each.name == mine.name for mine in own) == others
            for each in request.protocols
        ):
            return Code.INCONSISTENT_GROUP_PROTOCOL
        count = len(self.members) + len(self._promised) - (request.member_id in self._promised)
        size = self._size - size_of(own) + size_of(request.protocols)
        if size > METADATA_BYTES_MAX or (known is None and count >= MEMBERS_MAX):
            return Code.GROUP_MAX_SIZE_REACHED
        return Code.NONE

    def _check_member(self, member_id: str, instance_id: str | None) -> Code:
        """Check that these ids belong to a current member."""
        if instance_id is not None:
            known = self._static.get(instance_id)
            if known is None:
                return Code.UNKNOWN_MEMBER_ID
            return Code.NONE if known == member_id else Code.FENCED_INSTANCE_ID
        return Code.NONE if member_id in self.members else Code.UNKNOWN_MEMBER_ID

    def _add_member(self, member_id: str, waiter: object, request: Join, now: float) -> None:
        if self.state is State.EMPTY:
            self._gathers_until = now + GATHER_SECONDS
        member = Member(
            member_id,
            request.instance_id,
            request.client_id,
            request.host,
            request.session_s,
            0.0,
            (),
            now + request.session_s,
        )
        self.members[member_id] = member
        if request.instance_id is not None:
            self._static[request.instance_id] = member_id
        self.leader = self.leader or member_id
        was_preparing = self.state is State.PREPARING
        self._record_join(member, waiter, request, now)
        if was_preparing and self._gathers_until > now:
            self._gathers_until = min(now + GATHER_SECONDS, self._began_at + GATHER_SECONDS_MAX)
        self._try_complete_rebalance(now)

    def _rejoin(self, member: Member, waiter: object, request: Join, now: float) -> None:
        is_same = member.protocols == request.protocols
        if is_same and (
            self.state is State.COMPLETING or (self.state is State.STABLE and member.id != self.leader)
        ):
            # The answer was lost, or a member other than the leader rejoins unchanged. No rebalance is
            # needed.
            member.expires_at = now + member.session_s
            self._answers.append(Answer(waiter, self._join_answer(member)))
            return
        self._record_join(member, waiter, request, now)
        self._try_complete_rebalance(now)

    def _replace_static_member(self, member: Member, waiter: object, request: Join, now: float) -> None:
        """Give a restarted static member a new id, and fence its old one."""
        self._answer_waiters(member, Code.FENCED_INSTANCE_ID)
        before = member.id
        member.id = f"{request.instance_id or ''}-{self._draw_id()}"
        self.members = {each.id: each for each in self.members.values()}
        self._static[request.instance_id or ""] = member.id
        was_leader = self.leader == before
        if was_leader:
            self.leader = member.id
        told = member.metadata(self.protocol)
        self._update_member(member, request)
        if (
            self.state is State.STABLE
            and self._choose_protocol() == self.protocol
            and self._same_subscription(told, member.metadata(self.protocol))
        ):
            member.expires_at = now + member.session_s
            joined = self._join_answer(member)
            if was_leader and request.can_skip:
                joined = joined._replace(skips_assignment=True)
            elif was_leader:
                # An older client cannot be told to skip the assignment. It is told of another leader instead,
                # so that it does not assign.
                joined = joined._replace(leader=before, members=())
            self._answers.append(Answer(waiter, joined))
            return
        self._record_join(member, waiter, request, now)
        self._try_complete_rebalance(now)

    def _update_member(self, member: Member, request: Join) -> None:
        self._set_protocols(member, request.protocols)
        member.session_s = request.session_s
        member.rebalance_s = min(max(request.rebalance_s, HURRY_SECONDS), REBALANCE_SECONDS_MAX)
        member.client_id = request.client_id
        member.host = request.host
        self.protocol_type = request.protocol_type

    def _set_protocols(self, member: Member, protocols: tuple[Protocol, ...]) -> None:
        self._supporting.subtract({each.name for each in member.protocols})
        self._supporting.update({each.name for each in protocols})
        self._supporting = +self._supporting
        self._size += size_of(protocols) - size_of(member.protocols)
        member.protocols = protocols

    def _record_join(self, member: Member, waiter: object, request: Join, now: float) -> None:
        """Record a member's join, and start a rebalance unless one is in progress."""
        self._answer_waiters(member, Code.REBALANCE_IN_PROGRESS)  # this join replaces any earlier request
        self._update_member(member, request)
        member.joining = waiter
        member.expires_at = now + member.session_s
        if self.state is not State.PREPARING:
            self.rebalance(now)

    def rebalance(self, now: float) -> None:
        """Start a rebalance, in which all members have to join again."""
        if self.state is State.PREPARING or not self.members:
            return
        self.state = State.PREPARING
        self._began_at = now
        for member in self.members.values():
            if member.syncing is not None:
                self._answers.append(Answer(member.syncing, SyncResult(Code.REBALANCE_IN_PROGRESS)))
                member.syncing, member.expires_at = None, now + member.session_s

    def delay_joins_until(self, until: float) -> None:
        """Answer no JoinGroup before this time, even if all members have joined."""
        self._held_until = until

    def set_rebalance_deadline(self, until: float) -> None:
        """Limit how long a rebalance waits for members. With `math.inf`, their own timeouts apply."""
        self._waits_until = until

    @property
    def _rebalance_deadline(self) -> float:
        """The deadline for members to rejoin, or to ask for their assignment."""
        longest = max((member.rebalance_s for member in self.members.values()), default=0.0)
        return self._began_at + min(longest, max(self._waits_until - self._began_at, HURRY_SECONDS))

    @property
    def _earliest_join_answer_at(self) -> float:
        """The earliest time at which joins are answered."""
        return max(self._gathers_until, self._held_until, self._returns_until)

    def _try_complete_rebalance(self, now: float) -> None:
        """Begin the next generation if all members have joined, or the missing ones have timed out."""
        if self.state is not State.PREPARING or now < self._earliest_join_answer_at:
            return
        missing = [member for member in self.members.values() if member.joining is None]
        if (missing or self._promised) and now < self._rebalance_deadline:
            return
        self._promised.clear()
        for member in missing:
            if member.instance_id is None:
                self._drop_member(member)
        if not self.members:
            self._become_empty()
            return
        if all(member.joining is None for member in self.members.values()):
            # Only static members are left, and all are away. They keep their assignments, and the wait begins
            # again.
            self._began_at = now
            return
        if self.members[self.leader].joining is None:
            self.leader = next(member.id for member in self.members.values() if member.joining is not None)
        self.generation += 1
        self.has_begun = True
        self.protocol = self._choose_protocol()
        self.state = State.COMPLETING
        self._began_at = now
        for member in self.members.values():
            member.has_synced, member.has_joined = False, member.joining is not None
            if member.joining is not None:
                self._answers.append(Answer(member.joining, self._join_answer(member)))
                member.joining, member.expires_at = None, now + member.session_s

    def _choose_protocol(self) -> str:
        """Return the assignment protocol that most members prefer, of those that all support."""
        first = next(iter(self.members.values()))
        common = [each.name for each in first.protocols if self._supporting[each.name] == len(self.members)]
        votes = Counter(
            next(each.name for each in member.protocols if each.name in common)
            for member in self.members.values()
        )
        return max(common, key=votes.__getitem__)

    def _join_answer(self, member: Member) -> JoinResult:
        rows: Iterable[Member] = self.members.values() if member.id == self.leader else ()
        return JoinResult(
            Code.NONE,
            member.id,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader,
            tuple(MemberRow(each.id, each.instance_id, each.metadata(self.protocol)) for each in rows),
        )

    # --- the assignment ---------------------------------------------------------------------------------

    def sync(self, waiter: object, request: Sync, now: float) -> None:
        """Handle SyncGroup. It is answered once the leader has sent the assignment."""
        code = self._check_member(request.member_id, request.instance_id)
        if code is Code.NONE and request.generation != self.generation:
            code = Code.ILLEGAL_GENERATION
        elif code is Code.NONE and (
            (request.protocol_type or self.protocol_type) != self.protocol_type
            or (request.protocol or self.protocol) != self.protocol
        ):
            code = Code.INCONSISTENT_GROUP_PROTOCOL
        elif code is Code.NONE and self.state is State.PREPARING:
            code = Code.REBALANCE_IN_PROGRESS
        if code is not Code.NONE:
            self._answers.append(Answer(waiter, SyncResult(code)))
            return
        member = self.members[request.member_id]
        if member.syncing is not None:  # this request replaces an earlier one
            self._answers.append(Answer(member.syncing, SyncResult(Code.REBALANCE_IN_PROGRESS)))
        member.syncing, member.has_synced, member.expires_at = waiter, True, now + member.session_s
        if self.state is State.COMPLETING and member.id == self.leader:
            for each in self.members.values():
                each.assignment = request.assignments.get(each.id, b"")
            self.state = State.STABLE
        if self.state is State.STABLE:
            self._send_assignments(now)

    def _send_assignments(self, now: float) -> None:
        for member in self.members.values():
            if member.syncing is not None:
                reply = SyncResult(Code.NONE, self.protocol_type, self.protocol, member.assignment)
                self._answers.append(Answer(member.syncing, reply))
                member.syncing, member.expires_at = None, now + member.session_s

    # --- heartbeats and leaving ---------------------------------------------------------------------------

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now: float) -> Code:
        """Renew a member's session. Returns REBALANCE_IN_PROGRESS if the member has to join again."""
        if member_id in self._promised:
            return Code.REBALANCE_IN_PROGRESS
        code = self._check_member(member_id, instance_id)
        if code is Code.NONE and generation != self.generation:
            return Code.ILLEGAL_GENERATION
        if code is Code.NONE:
            member = self.members[member_id]
            member.expires_at = now + member.session_s
            if self.state is State.PREPARING:
                return Code.REBALANCE_IN_PROGRESS
        return code

    def check_commit(self, member_id: str, instance_id: str | None, generation: int, now: float) -> Code:
        """Check whether a member may commit offsets. It may while a rebalance waits for it to rejoin."""
        if member_id in self._promised:
            return Code.UNKNOWN_MEMBER_ID
        code = self.heartbeat(member_id, instance_id, generation, now)
        if code is Code.REBALANCE_IN_PROGRESS:
            return Code.NONE
        return Code.REBALANCE_IN_PROGRESS if code is Code.NONE and self.state is State.COMPLETING else code

    def leave(self, member_id: str, instance_id: str | None, now: float) -> Code:
        """Remove a member. An administrator can remove a static one by its instance id."""
        if instance_id is None and self._promised.pop(member_id, None) is not None:
            self._try_complete_rebalance(now)
            return Code.NONE
        if instance_id is not None and not member_id:
            member_id = self._static.get(instance_id, "")
        code = self._check_member(member_id, instance_id)
        if code is Code.NONE:
            self._remove_members([self.members[member_id]], now)
        return code

    def forget_waiter(self, waiter: object, now: float) -> None:
        """Forget a waiter whose connection has ended."""
        for member in self.members.values():
            if member.joining == waiter:
                member.joining = None
            elif member.syncing == waiter:
                member.syncing = None
            else:
                continue
            member.expires_at = now + member.session_s

    def dismiss(self, code: Code) -> None:
        """Remove all members, and answer those that wait with this code."""
        for member in list(self.members.values()):
            self._answer_waiters(member, code)
            self._drop_member(member)
        self._promised.clear()
        self.has_begun = True
        self._become_empty()

    def tick(self, now: float) -> None:
        """Expire members, and complete a rebalance that is due."""
        self._promised = {member_id: until for member_id, until in self._promised.items() if until > now}
        dead = [
            member for member in self.members.values() if not member.is_waiting and member.expires_at <= now
        ]
        if self.state in (State.COMPLETING, State.STABLE) and now >= self._rebalance_deadline:
            dead += [
                member
                for member in self.members.values()
                if not member.has_synced and member not in dead and member.instance_id is None
            ]
        if dead:
            self._remove_members(dead, now)
        self._try_complete_rebalance(now)

    def next_tick_at(self) -> float:
        """Return when `tick` has to be called next, or infinity."""
        times = [member.expires_at for member in self.members.values() if not member.is_waiting]
        times += self._promised.values()
        if self.state is State.PREPARING:
            ready_at = self._earliest_join_answer_at
            is_whole = not self._promised and all(each.joining is not None for each in self.members.values())
            times.append(ready_at if is_whole else max(ready_at, self._rebalance_deadline))
        elif any(not member.has_synced and member.instance_id is None for member in self.members.values()):
            times.append(self._rebalance_deadline)
        return min(times, default=math.inf)

    def _remove_members(self, members: Iterable[Member], now: float) -> None:
        for member in members:
            self._answer_waiters(member, Code.UNKNOWN_MEMBER_ID)
            self._drop_member(member)
        if not self.members:
            self._become_empty()
            return
        self.rebalance(now)
        self._try_complete_rebalance(now)

    def _drop_member(self, member: Member) -> None:
        del self.members[member.id]
        self._set_protocols(member, ())
        if member.instance_id is not None:
            del self._static[member.instance_id]
        if self.leader == member.id:
            self.leader = next(iter(self.members), "")

    def _become_empty(self) -> None:
        self.state = State.EMPTY
        self.leader = ""
        self.protocol = None
        self.generation += 1
        self._held_until = 0.0

    def _answer_waiters(self, member: Member, code: Code) -> None:
        if member.joining is not None:
            self._answers.append(Answer(member.joining, JoinResult(code, member.id)))
        if member.syncing is not None:
            self._answers.append(Answer(member.syncing, SyncResult(code)))
        member.joining = member.syncing = None
