"""Members of consumer groups that speak HTTP: each is a consumer of the SDK, kept between requests.

A response may be lost in transit, so a member gets the same messages again until it confirms that it has
processed them, with the `done` value that came with them.

A member's id encodes its subscription, so another gateway can take over when this one is gone: it joins the
group again and resumes at the committed offsets.

Each `gateway.Gateway` has one `Members`, which the handlers in `routes.groups` call.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Annotated, Final
from weakref import WeakValueDictionary

import msgspec

from millpond import Consumer, TopicPartition
from millpond.errors import CommitFenced, UnknownMember
from millpond.gateways import (
    epoch_end,
    finish_records,
    position_epoch,
    reset_id_of,
    seek_with_epoch,
    topic_mark_of,
    view_of,
)
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.pages import decode_opaque, encode_opaque
from millpond_gateway.http.positions import (
    Done,
    PolledRecord,
    Position,
    carrier_into,
    decode_done,
    encode_done,
    leader_epoch_of,
    poll_with_positions,
)
from millpond_gateway.http.readers import IsGone, count_fitting
from millpond_gateway.shared.cluster import Cluster

MEMBERS_MAX: Final = 1000
SESSION_SECONDS: Final = 10.0
"""The longest session timeout of a member's consumer. If the gateway dies, the group reassigns its members'
partitions after this long.
"""
SILENCE_SECONDS: Final = 60.0
"""By default, a member leaves its group after this long without a request."""
POLL_SECONDS: Final = 0.5
"""How often a waiting request checks whether the gateway is stopping."""
ASSIGNED_SECONDS: Final = 15.0
"""How long a commit waits for its partitions to be assigned, when the member has moved here from a gateway
that is gone.
"""
BUFFER_BYTES: Final = 4 << 20

_log: Final = logging.getLogger("millpond")


class Subscription(msgspec.Struct, frozen=True, array_like=True):
    """The subscription that a member's id encodes."""

    group: str
    topics: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=20)]
    silence_s: Annotated[float, msgspec.Meta(ge=1, le=1800)]
    start: str
    token: str
    """A random text that tells members with the same subscription apart. It is no credential."""


class Member:
    """An HTTP client's membership in a consumer group. Its requests are served one after another."""

    def __init__(self, subscription: Subscription, consumer: Consumer[bytes | None, bytes | None]) -> None:
        self.id: Final = encode_opaque(subscription)
        self.consumer: Final = consumer
        self.silence_s: Final = subscription.silence_s
        self.in_hand: list[PolledRecord] = []
        """Records that the member has not confirmed: those of the last answer, and any that did not fit."""
        self.topic_marks: dict[str, int] = {}
        """The marks that the topics of those records had when they were read."""
        self.reset_marks: dict[TopicPartition, int] = {}
        """Likewise the reset marks of their partitions."""
        self.committed_done = ""
        """The latest `done` that was committed. Its partitions may have been given up since."""
        self.skipped_confirmed = 0
        """How many of the consumer's `records_skipped` the caller is known to have heard of."""
        self.skipped_reported = "", 0
        """The `done` of the latest response, and `records_skipped` at that time."""
        self.group: Final = subscription.group
        self.lock: Final = asyncio.Lock()
        self.heard_at = 0.0
        """The event loop's time at which the member's latest request began or ended."""


def done_token_of(member: Member, polled: list[PolledRecord]) -> str:
    """Return the token that a caller sends back as `done` to commit these records."""
    positions = {each.key: each.after for each in polled}
    names = {key.topic for key in positions}
    marks = {name: mark for name, mark in member.topic_marks.items() if name in names}
    reset_marks = {key: mark for key in positions if (mark := member.reset_marks[key])}
    return encode_done(Done(marks, positions, reset_marks))


def _reset_mark_of(member: Member, key: TopicPartition) -> int:
    """Return a checksum of the latest reset before the member began this partition, or 0 without one."""
    reset_id = reset_id_of(member.consumer, key)
    return reset_id and reset_id % 2**32 + 1


def report_skipped(member: Member, done: str) -> int:
    """Return the number of deleted records for a response. They are reported until its `done` comes back."""
    member.skipped_reported = done, member.consumer.records_skipped
    return member.consumer.records_skipped - member.skipped_confirmed


class Members:
    """The consumer group members of one credential at this gateway."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._members: dict[str, Member] = {}
        self._joining = 0
        """How many members are joining and not yet in `_members`. They count towards `MEMBERS_MAX`."""
        self._opening: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock for each member id in use, so that concurrent requests of one member rejoin only once, and
        other members do not wait for that.
        """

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
    ) -> list[PolledRecord]:
        """Commit the `done` token, if there is one, and return the member's next records.

        Records that were returned before and are not committed come again. If there are no records, this
        waits up to `wait` seconds for some, or until `is_gone` says that the caller has hung up.
        """
        if done:
            await self.commit(member, done)
        marks = await self._marks_of(member.in_hand)
        undeleted = {name for name, mark in marks.items() if mark == member.topic_marks.get(name)}
        held = {key for key in member.consumer.assignment if key.topic in undeleted}
        member.in_hand = [each for each in member.in_hand if each.key in held]
        loop = asyncio.get_running_loop()
        until = loop.time() + wait
        while not member.in_hand and not self._cluster.stopping.is_set():
            left = max(until - loop.time(), 0.0)
            member.in_hand = await poll_with_positions(member.consumer, limit, min(left, POLL_SECONDS))
            member.reset_marks = {
                key: _reset_mark_of(member, key) for key in {it.key for it in member.in_hand}
            }
            member.topic_marks = await self._marks_of(member.in_hand)
            if not left or (not member.in_hand and await is_gone()):
                break
        fitting = count_fitting([each.record for each in member.in_hand])
        return member.in_hand[: min(limit, fitting)]

    async def _marks_of(self, polled: list[PolledRecord]) -> dict[str, int]:
        """Return the marks that the topics of these records have now."""
        topics = view_of(await self._cluster.client()).topics
        names = {each.record.topic for each in polled}
        return {name: topic_mark_of(topics[name].topic_id) for name in names if name in topics}

    async def _carried_over(self, done: Done) -> dict[TopicPartition, Position]:
        """Return a caller's positions in the topics as they are now (rule M6). Those in a topic that was
        deleted and created again are left out, since they say nothing about its records.
        """
        topics = view_of(await self._cluster.client()).topics
        marks = done.topic_marks
        carriers = {name: carrier_into(topics[name], marks[name]) for name in marks if name in topics}
        positions = {}
        for key, position in done.positions.items():
            carrier = carriers.get(key.topic)
            if carrier is None:
                positions[key] = position
            elif not carrier.is_unrelated:
                positions[key] = carrier.carry(key.partition, position)
        return positions

    async def commit(self, member: Member, done: str) -> None:
        """Commit a `done` value. If some partitions have moved, or are those of a deleted topic, commit the
        rest and raise CommitFenced. Positions from before a reset have no effect (rule G13).
        """
        decoded = decode_done(done)
        reported_done, skipped = member.skipped_reported
        if done == reported_done:
            member.skipped_confirmed = skipped
        if done == member.committed_done and not member.in_hand:
            return
        positions = await self._carried_over(decoded)
        if positions:
            await self._commit_positions(member, positions, decoded.reset_marks)
        if len(positions) < len(decoded.positions):
            raise CommitFenced(group=member.group)
        member.committed_done = done
        if not member.in_hand:
            finish_records(member.consumer)

    async def _commit_positions(
        self,
        member: Member,
        positions: dict[TopicPartition, Position],
        reset_marks: Mapping[TopicPartition, int],
    ) -> None:
        def is_current(key: TopicPartition) -> bool:
            return _reset_mark_of(member, key) in (0, reset_marks.get(key))

        await self._wait_for_assignment(member, positions)
        valid = {key: await self._without_lost(member, key, each) for key, each in positions.items()}
        valid = {key: each for key, each in valid.items() if is_current(key)}
        positions = {key: positions[key] for key in valid}
        offsets = {key: position.offset for key, position in valid.items()}
        fenced: CommitFenced | None = None
        stored = dict(offsets)
        try:
            await member.consumer.commit(offsets)
        except CommitFenced:
            # Commit the partitions one by one, to find out which of them have moved.
            for key, offset in offsets.items():
                try:
                    if is_current(key):
                        await member.consumer.commit({key: offset})
                except CommitFenced as error:
                    fenced = error
                    del stored[key]
        member.in_hand = [
            each for each in member.in_hand if not positions.get(each.key, Position(0)).covers(each.after)
        ]
        # A consumer that has just taken over from another gateway may be behind what the caller has
        # processed. Move it there, so that those records do not come again.
        for key, offset in stored.items():
            is_behind = key in member.consumer.assignment and member.consumer.position(*key) < offset
            if is_behind and is_current(key):
                await seek_with_epoch(member.consumer, key, *valid[key])
                # Commit again, because only now is the offset stored with its leader epoch.
                await member.consumer.commit({key: offset})
        if fenced is not None:
            raise fenced

    async def _without_lost(self, member: Member, key: TopicPartition, position: Position) -> Position:
        """Return the position to commit: the caller's, or an earlier one if the log has lost records before
        it (rule 3).
        """
        if position.epoch is None or key not in member.consumer.assignment:
            return position
        client = await self._cluster.client()
        latest = max(leader_epoch_of(client, key), position_epoch(member.consumer, key) or 0)
        # No later epoch is known. Use `latest`, since a leader refuses an epoch that it has not reached.
        if position.epoch >= latest:
            return Position(position.offset, latest)
        end = await epoch_end(client, key, position.epoch)
        if end < position.offset:
            _log.warning(
                "%s-%d: offsets %d to %d were read over HTTP and then lost; the group continues at offset %d",
                *(*key, end, position.offset - 1, end),
            )
        return Position(min(position.offset, end), position.epoch)

    async def _wait_for_assignment(self, member: Member, offsets: dict[TopicPartition, Position]) -> None:
        """Wait until the member holds these partitions, for at most `ASSIGNED_SECONDS`.

        After a gateway was lost, its partitions are assigned again only when its sessions have expired. A
        member with records in hand has been reading here, and does not wait.
        """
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
        """Let all members leave concurrently. Closing the SDK's client would close them one after another."""
        members = self._members.values()
        self._members = {}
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


def _decode_member_id(group: str, text: str) -> Subscription:
    """Return the subscription in a member's id. Raises UnknownMember if it is no id of this group."""
    try:
        found = decode_opaque(text, Subscription)
    except ValueError:
        raise UnknownMember(group=group, member=text) from None
    if found.group != group:
        raise UnknownMember(group=group, member=text)
    return found
