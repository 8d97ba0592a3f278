"""Members of consumer groups that speak HTTP: each is a consumer of the SDK, kept between requests.

A response may be lost in transit, so a member gets the same messages again until it confirms that it has
processed them, with the `done` value that came with them.

A member's id encodes its subscription, so another gateway can take over when this one is gone: it joins the
group again and resumes at the committed offsets.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Final
from weakref import WeakValueDictionary

import msgspec

from millpond import Consumer, TopicPartition
from millpond.errors import CommitFenced, InvalidRequest, UnknownMember
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.pages import Offsets, decode_opaque, encode_opaque, flatten_offsets
from millpond_gateway.http.readers import AnyRecord, IsGone, count_fitting
from millpond_gateway.shared.cluster import Cluster

MEMBERS_MAX: Final = 1000
SESSION_SECONDS: Final = 10.0
"""The partitions of a gateway that is gone are reassigned after this long."""
SILENCE_SECONDS: Final = 60.0
"""A member leaves its group after this long without a request."""
POLL_SECONDS: Final = 0.5
"""How often a waiting request checks whether the gateway is stopping."""
ASSIGNED_SECONDS: Final = 15.0
"""How long a commit waits until the partitions are assigned again, after another gateway was lost."""
BUFFER_BYTES: Final = 4 << 20


class Subscription(msgspec.Struct, frozen=True, array_like=True):
    """The subscription that a member's id encodes."""

    group: str
    topics: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=20)]
    silence_s: Annotated[float, msgspec.Meta(ge=1, le=1800)]
    start: str
    token: str


class Member:
    """An HTTP client's membership in a consumer group. Its requests are served one after another."""

    def __init__(self, subscription: Subscription, consumer: Consumer[bytes | None, bytes | None]) -> None:
        self.id: Final = encode_opaque(subscription)
        self.consumer: Final = consumer
        self.silence_s: Final = subscription.silence_s
        self.in_hand: list[AnyRecord] = []
        """Records that the member has not confirmed: those of the last answer, and any that did not fit."""
        self.lock: Final = asyncio.Lock()
        self.heard_at = 0.0


def done_token_of(records: list[AnyRecord]) -> str:
    """Return the token that a caller sends back as `done` to commit these records."""
    offsets: Offsets = {}
    for record in records:
        offsets.setdefault(record.topic, {})[record.partition] = record.offset + 1
    return encode_opaque(offsets) if offsets else ""


class Members:
    """The consumer group members of one token at this gateway."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._members: dict[str, Member] = {}
        self._joining = 0
        self._opening: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock for each member that is rejoining, so that other members do not wait for it."""

    @property
    def count(self) -> int:
        """The number of members."""
        return len(self._members)

    async def join(self, group: str, topics: list[str], start: str, silence_s: float) -> Member:
        """Join a group, and wait a moment for the first partitions."""
        token = uuid.uuid4().hex[:12]
        return await self._open_member(
            Subscription(group, tuple(dict.fromkeys(topics)), silence_s, start, token)
        )

    async def _open_member(self, subscription: Subscription) -> Member:
        if len(self._members) + self._joining >= MEMBERS_MAX:
            raise Refusal(503, "TOO_BUSY", f"this gateway has {MEMBERS_MAX} members of groups already")
        self._joining += 1
        try:
            client = await self._cluster.client()
            consumer = await client.consumer(
                *subscription.topics,
                group=subscription.group,
                commit="manual",
                session_timeout=min(subscription.silence_s, SESSION_SECONDS),
                start="end" if subscription.start == "end" else "beginning",
                buffer_bytes=BUFFER_BYTES,
            )
        finally:
            self._joining -= 1
        member = Member(subscription, consumer)
        member.heard_at = asyncio.get_running_loop().time()
        self._members[member.id] = member
        return member

    @asynccontextmanager
    async def use_member(self, group: str, text: str) -> AsyncIterator[Member]:
        """Lock and yield the member whose id is `text`. A member that is unknown here joins its group
        again.
        """
        subscription = _decode_member_id(group, text)
        lock = self._opening.setdefault(text, asyncio.Lock())
        async with lock:
            member = self._members.get(text) or await self._open_member(subscription)
        async with member.lock:
            loop = asyncio.get_running_loop()
            member.heard_at = loop.time()
            yield member
            member.heard_at = loop.time()

    async def poll(
        self, member: Member, done: str, *, limit: int, wait: float, is_gone: IsGone
    ) -> list[AnyRecord]:
        """Commit the `done` token and return the next records, or the previous ones if not committed.

        Waits for some unless the caller is gone.
        """
        if done:
            await self.commit(member, done)
        held = set(member.consumer.assignment)
        member.in_hand = [each for each in member.in_hand if _partition_of(each) in held]
        loop = asyncio.get_running_loop()
        until = loop.time() + wait
        while not member.in_hand and not self._cluster.stopping.is_set():
            left = max(until - loop.time(), 0.0)
            member.in_hand = await member.consumer.poll(limit, timeout=min(left, POLL_SECONDS))
            if not left or (not member.in_hand and await is_gone()):
                break
        return member.in_hand[: min(limit, count_fitting(member.in_hand))]

    async def commit(self, member: Member, done: str) -> None:
        """Commit a `done` value. If some partitions have moved, commit the rest and raise CommitFenced."""
        offsets = _decode_done_token(done)
        await self._wait_for_assignment(member, offsets)
        fenced: CommitFenced | None = None
        stored = dict(offsets)
        try:
            await member.consumer.commit(offsets)
        except CommitFenced:
            for key, offset in offsets.items():
                try:
                    await member.consumer.commit({key: offset})
                except CommitFenced as error:
                    fenced = error
                    del stored[key]
        member.in_hand = [
            record for record in member.in_hand if record.offset >= offsets.get(_partition_of(record), 0)
        ]
        for key, offset in stored.items():  # skip what was done through another gateway
            if key in member.consumer.assignment and member.consumer.position(*key) < offset:
                await member.consumer.seek(*key, offset=offset)
        if fenced is not None:
            raise fenced

    async def _wait_for_assignment(self, member: Member, offsets: dict[TopicPartition, int]) -> None:
        """Wait for these partitions. Those of a lost gateway return only when its session has expired."""
        if member.in_hand:
            return
        loop = asyncio.get_running_loop()
        until = loop.time() + ASSIGNED_SECONDS
        while not offsets.keys() <= set(member.consumer.assignment) and loop.time() < until:
            if self._cluster.stopping.is_set():
                return
            await asyncio.sleep(0.1)

    async def leave(self, group: str, text: str) -> None:
        """Remove a member from its group, if it is at this gateway. Other members receive its uncommitted
        records. Raises UnknownMember.
        """
        _decode_member_id(group, text)
        member = self._members.get(text)
        if member is not None:
            async with member.lock:
                await self._close_member(member)

    async def _close_member(self, member: Member) -> None:
        self._members.pop(member.id, None)
        await member.consumer.close()

    async def close(self) -> None:
        """Let all members leave at the same time. The client would close them one after another."""
        members, self._members = self._members.values(), {}
        await asyncio.gather(*(each.consumer.close() for each in members), return_exceptions=True)

    async def expire_silent(self) -> None:
        """Remove silent members from their groups, until the gateway stops."""
        loop = asyncio.get_running_loop()
        while not self._cluster.stopping.is_set():
            for member in list(self._members.values()):
                if not member.lock.locked() and loop.time() - member.heard_at > member.silence_s:
                    await self._close_member(member)
            try:
                async with asyncio.timeout(POLL_SECONDS):
                    await self._cluster.stopping.wait()
            except TimeoutError:
                pass


def _partition_of(record: AnyRecord) -> TopicPartition:
    return TopicPartition(record.topic, record.partition)


def _decode_member_id(group: str, text: str) -> Subscription:
    try:
        found = decode_opaque(text, Subscription)
    except ValueError:
        raise UnknownMember(group=group, member=text) from None
    if found.group != group:
        raise UnknownMember(group=group, member=text)
    return found


def _decode_done_token(done: str) -> dict[TopicPartition, int]:
    try:
        return flatten_offsets(decode_opaque(done, Offsets))
    except ValueError:
        raise InvalidRequest(reason="done: must be the text that came with the messages") from None
