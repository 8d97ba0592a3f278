"""*Served* groups, whose clients let the cluster assign: `group.protocol=consumer`, Kafka's KIP-848.

Each member has a delegate of its own, which is an ordinary member of the brokers' group. The brokers assign
partitions to the delegate, and revoke them. The answers to heartbeats pass that on to the client, and its
heartbeats report which partitions it reads. The delegate releases a partition only when its client has
reported that it no longer reads it, so two members never read a partition at the same time.

A member's epoch is that of its delegate. What a client sends with an older epoch is out of date.

`served_groups` owns the groups, and `served_handlers` passes them the heartbeats.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from millpond import TopicPartition
from millpond.errors import InvalidRequest, MillpondError, UnknownMember
from millpond.gateways import GroupOffset, TransactionName
from millpond_gateway.kafka.groups.group import COMMIT_SECONDS, REVOKE_SECONDS, Delegate, code_of
from millpond_gateway.kafka.groups.members import Code, State
from millpond_gateway.kafka.groups.patterns import is_valid_pattern

SESSION_SECONDS: Final = 45.0
"""A member that is silent for this long is considered gone, as in Kafka."""
LOST_SECONDS: Final = 6.0
"""Replaces SESSION_SECONDS once a member's connection is lost. A live client reconnects sooner than this."""
BEAT_SECONDS: Final = 3.0
"""The interval of members' heartbeats."""
MOVING_BEAT_SECONDS: Final = 0.5
"""The interval of heartbeats while partitions are moving."""
MOVING_SECONDS: Final = 5.0
"""How long after a change the group counts as moving, since further changes may follow."""
FIRST_SECONDS: Final = 0.3
"""How long the answer to a new member's join waits for its first partitions. The member may get none."""
START_SECONDS: Final = 5.0
"""How long a member from another gateway waits for its delegate to learn its partitions."""
PAUSE_SECONDS: Final = 2.0
"""A longer gap between two checks means that this gateway was paused. It could hear no heartbeats, so the gap
does not count against the members' deadlines.
"""
MEMBERS_MAX: Final = 1000
"""The limit of members in one group, as on brokers."""
LEAVES_FOR_A_WHILE: Final = -2
"""The epoch with which a static member leaves and will come back. Other members leave with -1."""
ASSIGNORS: Final[Mapping[str | None, str]] = {None: "balanced", "uniform": "balanced", "range": "range"}
"""The cluster's assignor for each of Kafka's."""


_ID: Final = re.compile(r"[\w+/-]{22}(==)?|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.ASCII)
"""Matches 16 bytes as a UUID or in base64. librdkafka uses plain base64, Java the variant for URLs, and
franz-go that variant with padding.
"""


def is_kip848_member_id(member_id: str) -> bool:
    """Whether this is the id of a KIP-848 member. Those members choose their own ids. The ids that gateways
    assign to classic members are longer.
    """
    return _ID.fullmatch(member_id) is not None


class Heartbeat(NamedTuple):
    """A member's heartbeat. A field that is None is unchanged."""

    member_id: str
    epoch: int
    """0 to join."""
    instance_id: str | None = None
    """The id of a static member, which keeps its partitions over a restart."""
    topics: frozenset[str] | None = None
    pattern: str | None = None
    """A regular expression for further topics."""
    owned: frozenset[TopicPartition] | None = None
    """The partitions that the member is reading."""
    rebalance_s: float | None = None
    """How long the member may take to give up partitions."""
    assignor: str | None = None
    client_id: str = ""
    host: str = ""

    @property
    def is_full(self) -> bool:
        """Whether the heartbeat has all fields, as it does after a lost answer."""
        return (self.topics is not None or self.pattern is not None) and self.owned is not None


class HeartbeatReply(NamedTuple):
    """The answer to a heartbeat."""

    code: Code
    member_id: str
    epoch: int = 0
    beat_s: float = BEAT_SECONDS
    """The time until the next heartbeat."""
    partitions: frozenset[TopicPartition] | None = None
    """The member's assignment, or None if it is unchanged."""


class MemberDelegate(Delegate, Protocol):
    """The part of `millpond.gateways.GroupDelegate` that a member uses."""

    @property
    def member_id(self) -> str: ...
    @property
    def is_starting(self) -> bool: ...
    @property
    def epoch(self) -> int: ...
    async def abandon(self) -> None: ...


class DelegateOptions(NamedTuple):
    """The arguments with which a member's delegate joins the brokers' group."""

    member_id: str
    topics: frozenset[str]
    assignor: str
    on_change: Callable[[], None]
    is_returning: bool
    """Whether the delegate resumes the membership of an earlier delegate with this id."""


class Delegates(Protocol):
    """Opens and closes the delegates of one group's members."""

    async def open(self, opening: DelegateOptions) -> MemberDelegate:
        """Join the brokers' group for one member, and return its delegate."""

    def end(self, member_id: str, delegate: MemberDelegate, *, returns: bool) -> None:
        """Leave the group in the background. With `returns`, the member keeps its partitions for another
        gateway.
        """

    def matching_topics(self, pattern: str) -> frozenset[str]:
        """Return the topics that a subscription pattern matches now."""

    @property
    def is_taking_over(self) -> bool:
        """Whether members of another gateway may still arrive."""


class ServedMember:
    """A member of a KIP-848 group, with its delegate. Only its group changes it."""

    def __init__(self, said: Heartbeat) -> None:
        self.id = said.member_id
        self.instance_id = said.instance_id
        self.client_id = said.client_id
        self.host = said.host
        self.names: frozenset[str] = frozenset()
        self.pattern = ""
        self.topics: frozenset[str] = frozenset()
        """The topics in `names`, and those that `pattern` matches."""
        self.assignor = "uniform"
        self.rebalance_s = REVOKE_SECONDS
        self.delegate: MemberDelegate | None = None
        self.opening: Final = asyncio.Lock()
        self.moved = asyncio.Event()
        """Set, and then replaced, whenever the delegate may have gained or lost partitions."""
        self.expires_at = 0.0
        self.is_away = False
        """Whether this is a static member that has left and will return."""
        self.is_returning = False
        """Whether the member comes from another gateway, and has had no answer from this one yet."""
        self.first_epoch = 0
        """The epoch with which the member joined."""
        self.heard_epoch = 0
        """The latest epoch that the member has sent."""
        self.epoch = 0
        """The latest epoch that was sent to the member."""
        self.told: frozenset[TopicPartition] = frozenset()
        """The latest assignment that was sent to the member."""
        self.reads: frozenset[TopicPartition] = frozenset()
        """The partitions that the member may be reading."""
        self.regained_in: dict[TopicPartition, float] = {}
        """For each partition that the member has given up, the epoch in which it was sent it again, or
        infinity.
        """
        self.seen: tuple[frozenset[TopicPartition], ...] = ()
        """The delegate's held and revoked partitions at the last check."""
        self.revoked_at: float | None = None
        """Since when brokers have been waiting for the member to give up a partition."""

    def check_commit(self, epoch: int) -> Code:
        """Check whether the member may commit with this epoch. Brokers check the partitions."""
        if epoch < self.first_epoch:
            return Code.STALE_MEMBER_EPOCH
        return Code.NONE if epoch <= self.epoch else Code.STALE_MEMBER_EPOCH

    def _late(self, partitions: Iterable[TopicPartition], epoch: int) -> frozenset[TopicPartition]:
        """Return the partitions that the delegate holds again, but the member did not in this epoch. A commit
        in them would undo a reset (rule G13).
        """
        given_up = frozenset(key for key in partitions if epoch < self.regained_in.get(key, 0))
        return given_up & self.delegate.held if given_up and self.delegate is not None else frozenset()

    async def commit(
        self, offsets: Mapping[TopicPartition, GroupOffset], epoch: int
    ) -> Collection[TopicPartition]:
        """Commit offsets, and return the partitions that were refused because the member has lost them."""
        if self.delegate is None:
            return offsets.keys()
        late = self._late(offsets, epoch)
        in_time = {key: at for key, at in offsets.items() if key not in late}
        return await self.delegate.commit(in_time, timeout=COMMIT_SECONDS)

    async def commit_in_transaction(
        self, offsets: Mapping[TopicPartition, GroupOffset], epoch: int, name: TransactionName
    ) -> Collection[TopicPartition]:
        """Commit offsets in a transaction, for all partitions or none. Returns the refused partitions."""
        if self.delegate is None or self._late(offsets, epoch):
            return offsets.keys()
        is_staged = await self.delegate.commit_in_transaction(*name, offsets, timeout=COMMIT_SECONDS)
        return () if is_staged else offsets.keys()

    async def wait_until(self, holds: Callable[[MemberDelegate], bool], seconds: float) -> bool:
        """Wait until a condition holds for the delegate, or the delegate is gone. Returns False at the
        timeout.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.delegate is not None and not holds(self.delegate):
                    await self.moved.wait()
                return True
        return False

    def release_revoked(self) -> None:
        """Release the revoked partitions that the client is not reading."""
        if self.delegate is not None and (free := self.delegate.revoked - self.reads):
            self.delegate.release(free)
            self.regained_in |= dict.fromkeys(free, math.inf)


class ServedGroup:
    """One KIP-848 group at this gateway. It relays between each member's heartbeats and its delegate."""

    def __init__(self, delegates: Delegates) -> None:
        self.members: dict[str, ServedMember] = {}
        self._static: dict[str, ServedMember] = {}
        self._delegates = delegates
        self._loop: Final = asyncio.get_running_loop()
        self._moving_until = 0.0
        self._checked_at = self._loop.time()

    @property
    def any_delegate(self) -> MemberDelegate | None:
        """The delegate of any member, or None."""
        return next((each.delegate for each in self.members.values() if each.delegate is not None), None)

    @property
    def state(self) -> State:
        """The group's state, as Kafka's tools show it."""
        is_stable = all(member.revoked_at is None for member in self.members.values())
        return State.STABLE if is_stable else State.RECONCILING

    # --- heartbeats -------------------------------------------------------------------------------------

    async def handle_heartbeat(self, said: Heartbeat) -> HeartbeatReply:
        """Handle a heartbeat, with which a member joins, stays or leaves, and answer with its assignment."""
        if said.epoch < 0:
            return self._leave(said)
        known = self.members.get(said.member_id)
        code = self._check_heartbeat(said, known)
        if code is not Code.NONE:
            return HeartbeatReply(code, said.member_id)
        if said.epoch == 0:
            return await self._join(said, known)
        if known is None or known.delegate is None or known.is_returning:
            return await self._resume_member(said)
        if not known.delegate.is_in_touch:
            known.expires_at = self._loop.time() + SESSION_SECONDS  # the member itself is alive
            return HeartbeatReply(Code.COORDINATOR_NOT_AVAILABLE, said.member_id)
        self._apply_heartbeat(known, said)
        return self._heartbeat_reply(known, is_full=said.is_full)

    def _check_heartbeat(self, said: Heartbeat, known: ServedMember | None) -> Code:
        if said.pattern and not is_valid_pattern(said.pattern):
            return Code.INVALID_REGULAR_EXPRESSION
        if said.assignor not in ASSIGNORS:
            return Code.UNSUPPORTED_ASSIGNOR
        static = None if said.instance_id is None else self._static.get(said.instance_id)
        if said.epoch == 0:
            if not said.is_full or said.owned or not said.member_id:
                return Code.INVALID_REQUEST
            if static is not None and static is not known and not static.is_away:
                return Code.UNRELEASED_INSTANCE_ID
            is_new = known is None and static is None
            return Code.GROUP_MAX_SIZE_REACHED if is_new and len(self.members) >= MEMBERS_MAX else Code.NONE
        if static is not None and static is not known:
            return Code.FENCED_INSTANCE_ID
        if known is not None and not known.heard_epoch <= said.epoch <= known.epoch:
            return Code.FENCED_MEMBER_EPOCH
        return Code.NONE

    async def _join(self, said: Heartbeat, known: ServedMember | None) -> HeartbeatReply:
        static = None if said.instance_id is None else self._static.get(said.instance_id)
        member = known or static or ServedMember(said)
        self.members.pop(member.id, None)
        member.id, member.is_away = said.member_id, False  # a static member has a new id after a restart
        self._add_member(member)
        self._apply_heartbeat(member, said)
        code = await self._ensure_delegate(member, is_returning=False)
        if code is not Code.NONE:
            return HeartbeatReply(code, said.member_id)
        if member.topics:
            await member.wait_until(lambda delegate: bool(delegate.held), FIRST_SECONDS)
        if member.delegate is not None:
            member.first_epoch = member.heard_epoch = member.delegate.epoch
        return self._heartbeat_reply(member, is_full=True)

    async def _resume_member(self, said: Heartbeat) -> HeartbeatReply:
        """Resume a member from another gateway, if brokers still know it."""
        # The answer makes the client look up its coordinator again, and then send a full heartbeat.
        if not said.is_full:
            code = Code.UNKNOWN_MEMBER_ID
            return HeartbeatReply(
                Code.COORDINATOR_NOT_AVAILABLE if self._delegates.is_taking_over else code, said.member_id
            )
        member = self.members.get(said.member_id) or ServedMember(said)
        self._add_member(member)
        member.first_epoch = member.epoch = said.epoch
        member.is_returning = True
        self._apply_heartbeat(member, said)
        code = await self._ensure_delegate(member, is_returning=True)
        if code is Code.NONE and not await member.wait_until(
            lambda delegate: not delegate.is_starting, START_SECONDS
        ):
            # An empty assignment would make the member give up its partitions, so it has to ask again.
            code = Code.COORDINATOR_LOAD_IN_PROGRESS
        return (
            HeartbeatReply(code, said.member_id)
            if code is not Code.NONE
            else self._heartbeat_reply(member, is_full=True)
        )

    def _add_member(self, member: ServedMember) -> None:
        self.members[member.id] = member
        if member.instance_id is not None:
            self._static[member.instance_id] = member

    async def _ensure_delegate(self, member: ServedMember, *, is_returning: bool) -> Code:
        async with member.opening:
            if member.delegate is not None:
                return Code.NONE
            opening = DelegateOptions(
                member.id,
                member.topics,
                ASSIGNORS[member.assignor],
                lambda: self._on_partitions_changed(member),
                is_returning,
            )
            try:
                delegate = await self._open_or_resume_delegate(opening)
            except MillpondError as error:
                self._forget_member(member)
                return _code_of(error)
            if self.members.get(member.id) is not member:  # it has left meanwhile
                self._delegates.end(member.id, delegate, returns=False)
                return Code.UNKNOWN_MEMBER_ID
            member.delegate = delegate
            if member.topics != opening.topics:  # its subscription changed meanwhile
                delegate.subscribe(member.topics)
            self._on_partitions_changed(member)
            return Code.NONE

    async def _open_or_resume_delegate(self, opening: DelegateOptions) -> MemberDelegate:
        """Open a delegate. If brokers refuse a new member, try to resume its earlier membership."""
        try:
            return await self._delegates.open(opening)
        except InvalidRequest as refusal:
            if opening.is_returning:
                raise
            try:  # brokers may still know the member from before it lost touch
                return await self._delegates.open(opening._replace(is_returning=True))
            except UnknownMember:
                raise refusal from None

    def _apply_heartbeat(self, member: ServedMember, said: Heartbeat) -> None:
        """Apply the fields of a heartbeat to its member."""
        member.expires_at = self._loop.time() + SESSION_SECONDS
        member.heard_epoch = said.epoch
        if said.rebalance_s is not None:
            member.rebalance_s = min(said.rebalance_s, REVOKE_SECONDS)
        if said.assignor is not None:
            member.assignor = said.assignor
        member.names = member.names if said.topics is None else said.topics
        member.pattern = member.pattern if said.pattern is None else said.pattern
        self._update_subscription(member)
        if said.owned is not None:
            # The member may not have started on its latest assignment yet.
            member.reads = said.owned | member.told if said.epoch else frozenset()
            self._on_partitions_changed(member)

    def _update_subscription(self, member: ServedMember) -> None:
        """Update a member's topics from its names and pattern, and subscribe its delegate to them."""
        found = self._delegates.matching_topics(member.pattern) if member.pattern else frozenset[str]()
        if (topics := member.names | found) != member.topics:
            member.topics = topics
            self._moving_until = self._loop.time() + MOVING_SECONDS
            if member.delegate is not None:
                member.delegate.subscribe(topics)

    def _heartbeat_reply(self, member: ServedMember, *, is_full: bool) -> HeartbeatReply:
        if member.delegate is None:  # brokers have just dropped the member's delegate
            return HeartbeatReply(Code.UNKNOWN_MEMBER_ID, member.id)
        member.is_returning = False
        held = member.delegate.held
        # A new epoch needs the assignment again: the same names may refer to recreated topics, and clients
        # identify topics by id.
        is_news = held != member.told or member.delegate.epoch > member.epoch
        partitions = held if is_full or is_news else None
        member.epoch = max(member.epoch, member.delegate.epoch)
        member.regained_in |= dict.fromkeys((held - member.told) & member.regained_in.keys(), member.epoch)
        member.told = held
        member.reads |= held
        is_moving = self._loop.time() < self._moving_until
        return HeartbeatReply(
            Code.NONE, member.id, member.epoch, MOVING_BEAT_SECONDS if is_moving else BEAT_SECONDS, partitions
        )

    # --- partitions -------------------------------------------------------------------------------------

    def _on_partitions_changed(self, member: ServedMember) -> None:
        """React to a change in the partitions of a member or of its delegate."""
        delegate = member.delegate
        if delegate is None:
            return
        member.moved.set()
        member.moved = asyncio.Event()
        if delegate.failure is not None or delegate.is_fenced:
            self._drop_member(member)
            return
        member.release_revoked()
        seen = delegate.held, delegate.revoked
        if seen != member.seen:
            member.seen = seen
            self._moving_until = self._loop.time() + MOVING_SECONDS
        if not delegate.revoked:
            member.revoked_at = None
        elif member.revoked_at is None:
            member.revoked_at = self._loop.time()

    # --- the end ----------------------------------------------------------------------------------------

    def _leave(self, said: Heartbeat) -> HeartbeatReply:
        member = self.members.get(said.member_id)
        if member is None:
            return HeartbeatReply(Code.UNKNOWN_MEMBER_ID, said.member_id)
        if said.epoch == LEAVES_FOR_A_WHILE and member.instance_id is not None:
            member.is_away = True
            member.told = member.reads = frozenset()
            member.expires_at = self._loop.time() + SESSION_SECONDS
            self._on_partitions_changed(member)
        else:
            self._drop_member(member)
        return HeartbeatReply(Code.NONE, said.member_id, said.epoch)

    def on_connection_lost(self, member: ServedMember) -> None:
        """Shorten a member's session, because the connection of its latest heartbeat has ended."""
        if not member.is_away:
            member.expires_at = min(member.expires_at, self._loop.time() + LOST_SECONDS)

    def expire_members(self) -> None:
        """Drop members that are silent, or late in giving up partitions. Call it several times a second."""
        now = self._loop.time()
        pause = now - self._checked_at
        self._checked_at = now
        for member in list(self.members.values()):
            if pause > PAUSE_SECONDS:
                member.expires_at += pause
                member.revoked_at = None if member.revoked_at is None else member.revoked_at + pause
            is_late = member.revoked_at is not None and member.revoked_at + member.rebalance_s <= now
            if member.expires_at <= now or is_late:
                self._drop_member(member)
            elif member.pattern:  # there may be new topics
                self._update_subscription(member)

    def _forget_member(self, member: ServedMember) -> None:
        if self.members.get(member.id) is member:
            del self.members[member.id]
        if member.instance_id is not None and self._static.get(member.instance_id) is member:
            del self._static[member.instance_id]

    def _drop_member(self, member: ServedMember, *, returns: bool = False) -> None:
        self._forget_member(member)
        delegate = member.delegate
        member.delegate = None
        member.moved.set()
        self._moving_until = self._loop.time() + MOVING_SECONDS
        if delegate is not None:
            # A member can resume its membership only if brokers know it by its present id. They know a
            # restarted static member, for instance, by its first id.
            self._delegates.end(member.id, delegate, returns=returns and delegate.member_id == member.id)

    def hand_over(self) -> None:
        """Drop all members, but leave them their partitions for the gateway that takes over."""
        for member in list(self.members.values()):
            self._drop_member(member, returns=True)


def _code_of(error: MillpondError) -> Code:
    """Return Kafka's error code for a delegate's failure to join."""
    if isinstance(error, UnknownMember):
        return Code.UNKNOWN_MEMBER_ID
    if isinstance(error, InvalidRequest):  # such as a name that belongs to workers of a queue
        return Code.INVALID_REQUEST
    return code_of(error)
