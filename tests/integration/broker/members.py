"""A member of a consumer group, as bare messages."""

from __future__ import annotations

import asyncio
from collections import deque

from millpond.v1 import groups_pb2 as pb
from tests.support.raw_client import serialize

JOIN = "/millpond.v1.GroupService/Join"


class Member:
    """One stream. `changes` has what came without having been asked for."""

    def __init__(self, channel, group, member_id):
        self.group = group
        self.member_id = member_id
        self.epoch = 0
        self.held = set()
        self.revoked = set()
        self.changes = deque()
        self._next_id = 0
        self.call = channel.stream_stream(
            JOIN, request_serializer=serialize, response_deserializer=pb.MemberResponse.FromString
        )()

    async def send(self, **request):
        """The number of the request."""
        self._next_id += 1
        await self.call.write(pb.MemberRequest(request_id=self._next_id, **request))
        return self._next_id

    async def ask(self, **request):
        """The answer to a request."""
        request_id = await self.send(**request)
        while (response := await self.read()).request_id != request_id:
            pass
        return response

    async def read(self, seconds=10):
        """The next response. What it says of the assignment is noted."""
        async with asyncio.timeout(seconds):
            response = await self.call.read()
        if isinstance(response, pb.MemberResponse):
            if response.HasField("assignment"):
                self.held.clear()
                self.revoked.clear()
                self._note(response.assignment)
            elif response.HasField("change"):
                self.changes.append(response.change)
                self._note(response.change)
                self.held -= partitions(response.change.removed)
        return response

    def _note(self, told):
        self.epoch = told.epoch
        self.held |= partitions(told.assigned)
        self.revoked |= partitions(told.revoked)

    async def join(self, *topics, **options):
        """Raises AssertionError if it is refused."""
        response = await self.ask(
            join=pb.JoinGroup(group=self.group, member_id=self.member_id, topics=topics, **options)
        )
        assert response.HasField("assignment"), response
        return response.assignment

    async def until(self, condition):
        """Read until that holds."""
        while not condition():
            await self.read()

    async def confirm(self):
        """Give up what it was asked for."""
        done = self.revoked.copy()
        await self.ask(confirm=pb.ConfirmRevoked(epoch=self.epoch, partitions=messages(done)))
        self.held -= done
        self.revoked -= done

    async def commit(self, topic_id, partition, next_offset, **options):
        """The partitions for which it was refused."""
        offset = pb.GroupOffset(topic_id=topic_id, partition=partition, next_offset=next_offset, **options)
        response = await self.ask(commit=pb.CommitOffsets(epoch=self.epoch, offsets=[offset]))
        return partitions(response.commit.fenced)

    async def offsets(self, topic_id, *numbers):
        """By partition."""
        wanted = pb.FetchGroupOffsets(partitions=messages({(topic_id, number) for number in numbers}))
        response = await self.ask(fetch_offsets=wanted)
        return {offset.partition: offset.next_offset for offset in response.offsets.offsets}


def partitions(told):
    return {(topic.topic_id, number) for topic in told for number in topic.partitions}


def messages(held):
    return [pb.TopicPartitions(topic_id=topic_id, partitions=[number]) for topic_id, number in held]
