"""A classic group of Kafka clients, and the delegate that represents it in the brokers' group of that name.

Kafka's clients work out their assignment themselves, so one gateway coordinates all of them. For brokers the
whole group is a single member, the delegate. The invariants rest on the partitions that the delegate holds:

- Members are only given partitions that the delegate holds. Another gateway may believe that it coordinates
  the group too, or programs with our own SDK may be in the group. Each of them then has a part of the
  partitions, so that every partition is read, and none is read twice.
- Offsets are committed by the delegate. Brokers refuse offsets of partitions that it no longer holds, so a
  gateway that was out of touch cannot overwrite the commits of its successor.
- A partition that brokers have revoked is released once no member says that it still reads it. If it comes
  back, as after a reset, commits in it have no effect until a member is assigned it again (rule G13).

A gateway that has just started, or has got the group from another gateway, lets the *returning* members
commit what they have read, and then join again. For a commit in a transaction, they have to be in the stored
generation (see `generations`). If the group was reset since then, they lose their partitions instead.

`all_groups` creates the groups. `handlers`, `offsets` and `transactions.handlers` pass them the requests.
"""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, Protocol, cast

from millpond import TopicPartition
from millpond.errors import (
    BrokerNotReady,
    Forbidden,
    InvalidGroupName,
    InvalidRequest,
    MillpondError,
    Unauthenticated,
)
from millpond.gateways import GroupOffset, TransactionName
from millpond_gateway.kafka.groups import protocol
from millpond_gateway.kafka.groups.machine import GroupMachine
from millpond_gateway.kafka.groups.members import Code, Join, JoinResult, State, Sync, SyncResult

OPEN_SECONDS: Final = 10.0
"""How long members wait until the delegate is in the group."""
HOLD_SECONDS: Final = 1.0
"""How long members wait for the delegate to get all partitions. It may never get all, since the brokers'
group may have other members.
"""
REVOKE_SECONDS: Final = 40.0
"""How long members have to give up revoked partitions. It is less than the minute after which brokers drop
the delegate.
"""
COMMIT_SECONDS: Final = 5.0
RETURN_SECONDS: Final = 12.0
"""How long returning members wait for the delegate of their former gateway to leave the brokers' group. That
takes ten seconds if the gateway has died.
"""
GUEST_SECONDS: Final = 2.0
"""How long the delegate stays in the group after a commit by a *guest*, which is a client that need not be a
member.
"""
LOGGED_PARTITIONS_MAX: Final = 20
ALL_OR_NOTHING: Final = frozenset({"stream", "faust"})
"""The assignors of Kafka Streams and Faust, whose programs end if they get only part of an assignment. If
partitions are withheld, their members are made to join again instead.
"""


class Delegate(Protocol):
    """The part of `millpond.gateways.GroupDelegate` that a group uses."""

    is_fenced: bool
    reset_id: int | None

    @property
    def failure(self) -> MillpondError | None: ...
    @property
    def is_in_touch(self) -> bool: ...
    @property
    def held(self) -> frozenset[TopicPartition]: ...
    @property
    def revoked(self) -> frozenset[TopicPartition]: ...
    def is_whole(self, topics: Iterable[str]) -> bool: ...
    def subscribe(self, topics: Iterable[str]) -> None: ...
    def release(self, partitions: Iterable[TopicPartition]) -> None: ...
    async def close(self, timeout: float | None = None) -> None: ...
    async def commit(
        self, offsets: Mapping[TopicPartition, GroupOffset], *, timeout: float | None = None
    ) -> frozenset[TopicPartition]: ...
    async def committed(
        self, partitions: Iterable[TopicPartition], *, timeout: float | None = None
    ) -> dict[TopicPartition, GroupOffset]: ...
    async def commit_in_transaction(
        self,
        producer_id: int,
        producer_epoch: int,
        offsets: Mapping[TopicPartition, GroupOffset],
        *,
        timeout: float | None = None,
    ) -> bool: ...


OpenDelegate = Callable[[Callable[[], None]], Awaitable[Delegate]]
"""Joins the brokers' group. Its argument is called whenever the delegate's state changes."""
StoreGeneration = Callable[[int, Collection[str], int], Awaitable[bool]]
"""Stores a generation's number, member ids and reset ID, and returns whether its members may hear of it."""


def code_of(error: MillpondError) -> Code:
    """Return Kafka's error code for a failure to join a group."""
    if isinstance(error, Forbidden | Unauthenticated):
        return Code.GROUP_AUTHORIZATION_FAILED
    if isinstance(error, InvalidGroupName):
        return Code.INVALID_GROUP_ID
    if isinstance(error, InvalidRequest):  # the name belongs to workers of a queue
        return Code.INCONSISTENT_GROUP_PROTOCOL
    return Code.COORDINATOR_NOT_AVAILABLE


class Group:
    """Coordinates one classic group, by connecting its state machine to its delegate. `on_empty` is called
    when the last member has gone, and `close` may follow. `warn` logs what members do not get, and why.
    """

    def __init__(
        self,
        name: str,
        open_delegate: OpenDelegate,
        on_empty: Callable[[Group], None],
        warn: Callable[[str], None],
        store_generation: StoreGeneration,
        *,
        load_reset_id: Callable[[], Awaitable[int]],
    ) -> None:
        self.name: Final = name
        self.machine: Final = GroupMachine(lambda: uuid.uuid4().hex, protocol.is_same_subscription)
        self.delegate: Delegate | None = None
        self.is_closed = False
        """Whether this object takes no more members. A later group of the same name is a new object."""
        self._open_delegate = open_delegate
        self._on_empty = on_empty
        self._warn = warn
        self._store_generation = store_generation
        self._storing = asyncio.Lock()
        self._stored: tuple[int, tuple[str, ...], int] = (0, (), 0)
        """The number, member ids and reset ID of the latest generation that was stored."""
        self._load_reset_id = load_reset_id
        self._former_reset_id: int | None = None
        """The latest reset that returning members have followed at their former gateway, if loaded."""
        self._reset_id = 0
        """The latest reset that all members have followed."""
        self._opening = asyncio.Lock()
        self._loop: Final = asyncio.get_running_loop()
        self._moved = asyncio.Event()
        """Set, and then replaced, whenever the delegate gains or loses partitions."""
        self._timer: asyncio.TimerHandle | None = None
        self._users = 0
        """How many requests in progress need the delegate. The group is not reported as empty while there are
        any.
        """
        self._generation = 0
        """The latest generation that has begun."""
        self._topics: frozenset[str] = frozenset()
        """The delegate's subscription."""
        self._unlisted: frozenset[str] = frozenset()
        """The topics that the group's leader has assigned, although they are in no member's subscription that
        the gateway could decode.
        """
        self._read: frozenset[TopicPartition] = frozenset()
        """The partitions that members may be reading."""
        self._given_up: frozenset[TopicPartition] = frozenset()
        """The partitions that were released, and that no member has been assigned since."""
        self._sent: dict[str, frozenset[TopicPartition]] = {}
        """The latest assignment that each member was sent."""
        self._withheld: frozenset[TopicPartition] = frozenset()
        """The partitions that the leader assigned but the delegate did not hold."""
        self._guests_until = 0.0
        """Until when the delegate stays for clients that commit without being members."""
        self._asked_back: frozenset[TopicPartition] = frozenset()
        """The revoked partitions that members have been told to give up."""

    @property
    def topics(self) -> frozenset[str]:
        """The topics that the members subscribe to."""
        return self._topics if self.machine.members else frozenset()

    # --- members ----------------------------------------------------------------------------------------

    async def join(self, request: Join) -> JoinResult:
        """Handle JoinGroup. Returns once all members have joined, or the missing ones have timed out."""
        with self._in_use():
            # The delegate is not needed for a first join that only gets a member id, with MEMBER_ID_REQUIRED.
            if request.member_id or request.instance_id is not None or not request.knows_ids:
                self.machine.extend_pending(
                    request.member_id, self._loop.time() + OPEN_SECONDS + HOLD_SECONDS
                )
                try:
                    await self._ensure_delegate()
                except MillpondError as error:
                    self._warn(f"a Kafka client cannot join group {self.name[:250]!r}: {error}")
                    return JoinResult(code_of(error), request.member_id)
            if self.is_closed:
                return JoinResult(Code.NOT_COORDINATOR, request.member_id)
            waiter = self._loop.create_future()
            if request.protocol_type == protocol.CONSUMER and request.protocols:
                # Subscribe first, so that a sole member waits for the delegate's partitions.
                self._subscribe(
                    self._topics | protocol.decode_subscription(request.protocols[0].metadata).topics
                )
            self.machine.join(waiter, request, self._loop.time())
            joined = cast(JoinResult, await self._wait_for_answer(waiter))
            if joined.code is Code.NONE and not await self._ensure_stored(
                joined.generation, joined.member_id
            ):
                return JoinResult(Code.COORDINATOR_NOT_AVAILABLE, joined.member_id)
            return joined

    async def _ensure_stored(self, generation: int, member_id: str) -> bool:
        """Store the generation that a member has joined. One write serves all members of that generation.
        Returns False if the member must not hear of the generation, because the write has failed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(COMMIT_SECONDS), self._storing:
                if self.is_closed or generation != self.machine.generation:
                    return True  # the member's SyncGroup will be refused
                its_number, its_members, its_reset_id = self._stored
                if (its_number, its_reset_id) == (generation, self._reset_id) and member_id in its_members:
                    return True
                latest = generation, tuple(self.machine.members), self._reset_id
                if await self._store_generation(*latest):
                    self._stored = latest
                    return True
        return False

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            self._report_if_empty()

    async def sync(self, request: Sync) -> SyncResult:
        """Handle SyncGroup. Returns once the leader has sent the assignment."""
        if self._is_assigning(request):
            await self._claim_assigned(request.assignments.values())
            if self._stored[2] != self._reset_id:  # if this fails, a later gateway only dismisses the members
                await self._ensure_stored(request.generation, request.member_id)
        waiter = self._loop.create_future()
        withheld = frozenset[TopicPartition]()
        is_assigning = self._is_assigning(request)  # another rebalance may have begun meanwhile
        if is_assigning and self.delegate is not None:
            allowed = self.delegate.held - self._remembered
            assignments, withheld = protocol.restrict_assignments(request.assignments, allowed)
            request = request._replace(assignments=assignments)
            if withheld and self.machine.protocol in ALL_OR_NOTHING:
                self._log_withheld(withheld)
                self.machine.rebalance(self._loop.time())
                if withheld & self._read & self.delegate.revoked:  # they would keep these in each rebalance
                    self._dismiss_readers(Code.UNKNOWN_MEMBER_ID)
                    self._on_delegate_changed()
        self.machine.sync(waiter, request, self._loop.time())
        if is_assigning and self.machine.state is State.STABLE:
            self._withheld = withheld
            self._read = self._read.union(*map(protocol.decode_assignment, request.assignments.values()))
            self._given_up -= self._read
            if withheld:
                self._log_withheld(withheld)
                # Check again later: some may be of a topic that this gateway has not heard of yet.
                self._loop.call_later(HOLD_SECONDS, self._on_delegate_changed)
            self._on_delegate_changed()  # the delegate may have gained partitions since
        synced = cast(SyncResult, await self._wait_for_answer(waiter))
        if synced.code is Code.NONE:
            self._sent[request.member_id] = protocol.decode_assignment(synced.assignment)
            if self._withheld:
                self._on_delegate_changed()
        return synced

    @property
    def _remembered(self) -> frozenset[TopicPartition]:
        """The released partitions in which a member may still have its position.

        Some clients, such as kafka-python, ask for the committed offset only in partitions that their last
        assignment lacked. So these are withheld for one generation.
        """
        if not self._given_up or self.machine.protocol in ALL_OR_NOTHING:
            return frozenset()
        present = (member.id for member in self.machine.members.values() if member.has_joined)
        return self._given_up & frozenset[TopicPartition]().union(*(self._sent.get(it, ()) for it in present))

    def _is_assigning(self, request: Sync) -> bool:
        """Whether this is the leader's SyncGroup with the assignment that the members are waiting for."""
        machine = self.machine
        is_awaited = machine.protocol_type == protocol.CONSUMER and machine.state is State.COMPLETING
        return is_awaited and (request.member_id, request.generation) == (machine.leader, machine.generation)

    async def _claim_assigned(self, assignments: Iterable[bytes]) -> None:
        """Subscribe the delegate to all topics that the leader has assigned, and wait a moment until it holds
        the assigned partitions. An assignor may assign any topic, whatever the subscriptions say.
        """
        assigned = frozenset[TopicPartition]().union(*map(protocol.decode_assignment, assignments))
        listed = self._topics - self._unlisted
        self._unlisted = frozenset(key.topic for key in assigned) - listed
        self._subscribe(listed | self._unlisted)
        await self._wait_for_partitions(assigned, HOLD_SECONDS)

    def _log_withheld(self, withheld: Collection[TopicPartition]) -> None:
        some = ", ".join(f"{topic}-{number}" for topic, number in sorted(withheld)[:LOGGED_PARTITIONS_MAX])
        self._warn(
            f"Kafka group {self.name[:250]!r} does not get {len(withheld)} of the partitions that its leader"
            " assigned, because the group is paused or being reset, or they do not exist, or belong to"
            f" consumers of the SDK, of another gateway or with other credentials: {some}"
        )

    async def _wait_for_answer(
        self, waiter: asyncio.Future[JoinResult | SyncResult]
    ) -> JoinResult | SyncResult:
        self._flush_answers()
        try:
            return await waiter  # the machine always answers in the end, even if other members never do
        except asyncio.CancelledError:  # the connection is gone
            self.machine.forget_waiter(waiter, self._loop.time())
            self._flush_answers()
            raise

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int) -> Code:
        """Handle a member's heartbeat."""
        code = self.machine.heartbeat(member_id, instance_id, generation, self._loop.time())
        if code is Code.NONE and self.delegate is not None and not self.delegate.is_in_touch:
            return Code.COORDINATOR_NOT_AVAILABLE
        return code

    def leave(self, member_id: str, instance_id: str | None) -> Code:
        """Remove a member, at its own request or an administrator's."""
        code = self.machine.leave(member_id, instance_id, self._loop.time())
        self._flush_answers()
        self._report_if_empty()
        return code

    # --- offsets ----------------------------------------------------------------------------------------

    def expect_member(self, member_id: str, generation: int) -> bool:
        """Expect a member from another gateway. Returns whether it may rejoin and keep its partitions."""
        is_expected = self.machine.expect_member(member_id, generation, self._loop.time())
        self._flush_answers()
        return is_expected

    async def commit_returning(
        self, offsets: Mapping[TopicPartition, GroupOffset]
    ) -> Collection[TopicPartition]:
        """Commit for a member from another gateway, before it rejoins, and return the refused partitions.
        Offsets are only moved forward, since this gateway does not know whether the member was the last to
        read these partitions.
        """
        with self._in_use():
            if (delegate := await self._wait_for_partitions(offsets, RETURN_SECONDS)) is None:
                return offsets.keys()
            known = await delegate.committed(offsets, timeout=COMMIT_SECONDS)
            newer = {
                key: at for key, at in offsets.items() if key not in known or at.offset > known[key].offset
            }
            if self._was_reset_meanwhile:
                return offsets.keys()
            return await delegate.commit(newer, timeout=COMMIT_SECONDS)

    async def commit_returning_in_transaction(
        self,
        member_id: str,
        generation: int,
        offsets: Mapping[TopicPartition, GroupOffset],
        name: TransactionName,
    ) -> Collection[TopicPartition]:
        """Commit in a transaction for a member of the stored generation, and return the refused partitions.

        All are refused if other consumers share these topics, since those may have had the partitions while
        the group had no gateway.
        """
        with self._in_use():
            self.machine.extend_pending(member_id, self._loop.time() + RETURN_SECONDS + COMMIT_SECONDS)
            delegate = await self._wait_for_partitions(offsets, RETURN_SECONDS)
            topics = {key.topic for key in offsets}
            if delegate is None or self._was_reset_meanwhile or not delegate.is_whole(topics):
                return offsets.keys()
            refused = await self.commit_in_transaction(offsets, name)
            return refused if self.machine.is_returning(member_id, generation) else offsets.keys()

    async def commit_in_transaction(
        self, offsets: Mapping[TopicPartition, GroupOffset], name: TransactionName
    ) -> Collection[TopicPartition]:
        """Commit offsets in a transaction, and return the refused partitions.

        The caller must check the member again afterwards. If the member was removed meanwhile, the
        transaction must not commit, since the next reader of its partitions may have started without waiting
        for these offsets.
        """
        assert self.delegate is not None, "it was checked"
        if self._late(offsets):
            return offsets.keys()
        is_staged = await self.delegate.commit_in_transaction(*name, offsets, timeout=COMMIT_SECONDS)
        return () if is_staged else offsets.keys()

    async def commit_as_guest(
        self, offsets: Mapping[TopicPartition, GroupOffset], name: TransactionName | None = None
    ) -> Collection[TopicPartition]:
        """Commit for a client that need not be a member, in the transaction `name` if one is given. Returns
        the refused partitions.
        """
        with self._in_use():
            # A refusal ends some transactional producers for good. So in a transaction, wait long enough for
            # the delegate of a dead gateway to leave the group.
            seconds = GUEST_SECONDS if name is None else RETURN_SECONDS
            if (delegate := await self._wait_for_partitions(offsets, seconds)) is None:
                return offsets.keys()
            self._guests_until = self._loop.time() + GUEST_SECONDS
            self._flush_answers()
            if name is None:
                return await delegate.commit(offsets, timeout=COMMIT_SECONDS)
            is_staged = await delegate.commit_in_transaction(*name, offsets, timeout=COMMIT_SECONDS)
            return () if is_staged else offsets.keys()

    async def _wait_for_partitions(
        self, partitions: Iterable[TopicPartition], seconds: float
    ) -> Delegate | None:
        """Subscribe the delegate, and return it once it holds these partitions or the time is up. Returns
        None if the group is closed.
        """
        await self._ensure_delegate()
        if (delegate := self.delegate) is None:
            return None
        wanted = frozenset(partitions)
        self._subscribe(self._topics | {key.topic for key in wanted})
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not wanted <= delegate.held | delegate.revoked:
                    await self._moved.wait()
        return delegate

    def check_commit(self, member_id: str, instance_id: str | None, generation: int) -> Code:
        """Check whether a member may commit. Await nothing between this check and `commit`."""
        code = self.machine.check_commit(member_id, instance_id, generation, self._loop.time())
        return Code.COORDINATOR_NOT_AVAILABLE if code is Code.NONE and self.delegate is None else code

    async def commit(self, offsets: Mapping[TopicPartition, GroupOffset]) -> Collection[TopicPartition]:
        """Commit offsets, and return the partitions that were refused because the delegate has lost them."""
        assert self.delegate is not None, "it was checked"
        late = self._late(offsets)
        in_time = {key: at for key, at in offsets.items() if key not in late}
        return await self.delegate.commit(in_time, timeout=COMMIT_SECONDS)

    def _late(self, partitions: Iterable[TopicPartition]) -> frozenset[TopicPartition]:
        """Return the partitions that the delegate holds again, but members have only read before that."""
        given_up = self._given_up.intersection(partitions)
        return given_up & self.delegate.held if given_up and self.delegate is not None else frozenset()

    @property
    def _was_reset_meanwhile(self) -> bool:
        """Whether the group has had a reset that its members have not followed at their former gateway."""
        if self._former_reset_id is None or self.delegate is None:
            return False
        return self.delegate.reset_id not in (None, self._former_reset_id)

    # --- the delegate -----------------------------------------------------------------------------------

    async def _ensure_delegate(self) -> None:
        async with self._opening:
            if self.delegate is None and not self.is_closed:
                try:
                    async with asyncio.timeout(OPEN_SECONDS):
                        self.delegate = await self._open_delegate(self._on_delegate_changed)
                except TimeoutError as error:
                    if isinstance(error, MillpondError):
                        raise
                    raise BrokerNotReady(reason=f"group {self.name!r} cannot be joined now") from error
            if self.machine.is_taking_over and self._former_reset_id is None:
                self._reset_id = self._former_reset_id = await self._load_reset_id()
                self._on_delegate_changed()

    def _subscribe(self, topics: frozenset[str]) -> None:
        """Subscribe the delegate to these topics, and delay the rebalance until it holds their partitions."""
        if self.delegate is None or topics == self._topics:
            return
        self._topics = topics
        self.delegate.subscribe(topics)
        if not self.delegate.is_whole(topics):
            self.machine.delay_joins_until(
                self._loop.time() + (RETURN_SECONDS if self.machine.is_taking_over else HOLD_SECONDS)
            )

    def _on_delegate_changed(self) -> None:
        """React to a change of the delegate: partitions gained or revoked, fencing, or a failure."""
        delegate = self.delegate
        now = self._loop.time()
        self._moved.set()
        self._moved = asyncio.Event()
        if delegate is None:
            return
        if delegate.failure is not None or delegate.is_fenced:
            code = Code.UNKNOWN_MEMBER_ID if delegate.failure is None else code_of(delegate.failure)
            if self.machine.members:
                why = delegate.failure or "this gateway was out of touch with the brokers for too long"
                self._warn(f"the members of Kafka group {self.name[:250]!r} lose their partitions: {why}")
            delegate.is_fenced = False
            self._dismiss_readers(code)
        elif self.machine.is_taking_over and self._was_reset_meanwhile:
            self._dismiss_readers(Code.UNKNOWN_MEMBER_ID)
        if revoked := delegate.revoked:
            self._release_revoked(delegate, revoked, now)
        elif delegate.reset_id is not None:
            self._reset_id = delegate.reset_id
        if self._withheld & delegate.held and not self._withheld & self._remembered:
            self._withheld = frozenset()
            self.machine.rebalance(now)
        if delegate.is_whole(self._topics):
            self.machine.delay_joins_until(now)
            self.machine.tick(now)
        self._flush_answers()
        # End this group and its delegate, so that the next join opens a new delegate.
        if delegate.failure is not None:
            self._guests_until = 0.0
            self._report_if_empty()

    def _dismiss_readers(self, code: Code) -> None:
        """Make all members lose their partitions, without a commit. They then join again."""
        self._read = self._withheld = frozenset()
        self.machine.dismiss(code)
        self._loop.call_soon(self._report_if_empty)

    def _release_revoked(self, delegate: Delegate, revoked: frozenset[TopicPartition], now: float) -> None:
        """Release the revoked partitions that no member reads. For the other revoked partitions, start a
        rebalance, in which the members give them up.
        """
        delegate.release(revoked - self._read)
        self._given_up |= revoked - self._read
        wanted = revoked & self._read
        if not wanted:
            self.machine.set_rebalance_deadline(math.inf)
        elif not self._asked_back:
            self.machine.set_rebalance_deadline(now + REVOKE_SECONDS)
        if wanted - self._asked_back:
            self.machine.rebalance(now)
        self._asked_back = wanted

    # --- the machine ------------------------------------------------------------------------------------

    def _flush_answers(self) -> None:
        """Send the state machine's answers, and set the timer for its next tick."""
        while answers := self.machine.take_answers():
            for waiter, reply in answers:
                future = cast("asyncio.Future[JoinResult | SyncResult]", waiter)
                if not future.done():
                    future.set_result(reply)
            if self.machine.generation != self._generation:
                self._generation = self.machine.generation
                self._begin_generation()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due_at = self.machine.next_tick_at()
        if self._guests_until > self._loop.time():
            due_at = min(due_at, self._guests_until)
        if due_at < math.inf and not self.is_closed:
            self._timer = self._loop.call_at(due_at, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.machine.tick(self._loop.time())
        self._flush_answers()
        self._report_if_empty()

    def _begin_generation(self) -> None:
        """Begin a generation: take the subscriptions and owned partitions from the members' joins."""
        self._sent = {key: its for key, its in self._sent.items() if key in self.machine.members}
        if self.machine.protocol_type == protocol.CONSUMER:
            members = self.machine.members.values()
            said = [
                protocol.decode_subscription(member.metadata(self.machine.protocol)) for member in members
            ]
            listed = frozenset[str]().union(*(each.topics for each in said))
            self._unlisted -= listed
            self._subscribe(listed | self._unlisted)
            here = (each.owned for each, member in zip(said, members, strict=True) if member.has_joined)
            self._read = frozenset[TopicPartition]().union(*here)
        if self.delegate is not None and (revoked := self.delegate.revoked):
            self._release_revoked(self.delegate, revoked, self._loop.time())

    def _report_if_empty(self) -> None:
        """Call `on_empty` if the group has no members, pending members, guests or requests in progress."""
        is_empty = self.machine.state is State.EMPTY and not self.machine.has_pending_members
        is_empty &= self._guests_until <= self._loop.time()
        if is_empty and not self._users and not self.is_closed:
            self._on_empty(self)

    def dismiss(self, code: Code) -> None:
        """Remove all members, and accept no more."""
        self.is_closed = True
        self.machine.dismiss(code)
        self._flush_answers()

    async def close(self) -> None:
        """Dismiss all members, and make the delegate leave the brokers' group."""
        self.dismiss(Code.NOT_COORDINATOR)
        async with self._opening:
            delegate = self.delegate
            self.delegate = None
            if delegate is not None:
                with suppress(MillpondError):  # the delegate's session then expires by itself
                    await delegate.close()
