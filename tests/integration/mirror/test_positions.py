"""Positions that callers of a gateway keep go on in a copy of their topic (rule M6)."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack

import pytest
import pytest_asyncio

import millpond
from millpond import mirror
from millpond.backup import back_up, opened, restore
from millpond.gateways import find_topic, lineage_of, topic_mark_of
from tests.integration.mirror.pair import Pair, send
from tests.support.gateway import next_event, open_stream, running
from tests.support.served_broker import serving

pytestmark = pytest.mark.proofs


class Caller:
    """Keeps an event's id, a search's tail and a member's `done`, and takes them from cluster to cluster."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._gateways = {}
        self.last_id = ""
        self.place = "start=oldest"
        self.poll = ""
        self.done = ""

    def gateway(self, client):
        bootstrap = client.connection.bootstrap
        if bootstrap not in self._gateways:
            self._gateways[bootstrap] = self._stack.enter_context(running(bootstrap))
        return self._gateways[bootstrap]

    async def expect(self, client, *texts):
        """Each of the three positions is followed by exactly these values."""
        wanted = [text.decode() for text in texts]
        gateway = await asyncio.to_thread(self.gateway, client)
        readers = (self._stream, self._search, self._as_member)
        found = [await asyncio.to_thread(read, gateway, len(wanted)) for read in readers]
        assert found == [wanted] * len(readers)

    def first_event(self, gateway):
        headers = {"Last-Event-ID": self.last_id, "Accept": "text/event-stream"}
        with open_stream(gateway, "/v1/topics/t/stream", **headers) as answer:
            return next_event(answer)

    def _stream(self, gateway, count):
        with open_stream(gateway, "/v1/topics/t/stream", **{"Last-Event-ID": self.last_id}) as answer:
            next_event(answer)
            events = [next_event(answer) for _ in range(count)]
        self.last_id = events[-1]["id"]
        return [json.loads(event["data"])["value"] for event in events]

    def _search(self, gateway, _count):
        answer = gateway.ok("GET", f"/v1/topics/t/messages?{self.place}")
        self.place = f"after={answer['tail']}"
        return [message["value"] for message in answer["messages"]]

    def _as_member(self, gateway, count):
        """The last `done` is not sent here, so only the caller knows that those messages are processed."""
        self.poll = self.poll or gateway.ok("POST", "/subscribe", {"group": "g", "topics": ["t"]})["poll"]
        found = []
        while len(found) < count:
            answer = gateway.ok("POST", self.poll, {"done": self.done, "wait": 5})
            if not answer["messages"]:
                break
            found += [message["value"] for message in answer["messages"]]
            self.done = answer["done"]
        gateway.ok("DELETE", self.poll.removesuffix("/poll"))
        return found


@pytest_asyncio.fixture
async def caller(pair):
    """Its gateways end before the brokers, which have to answer meanwhile."""
    stack = ExitStack()
    yield Caller(stack)
    await asyncio.to_thread(stack.close)


async def drain(pair):
    await pair.mirror_once()
    promoted = await mirror.promote(pair.standby, drain_source=pair.source)
    assert promoted.notes == promoted.missing == ()


async def test_readers_get_each_record_once_through_several_drains(pair, caller):
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"a", b"b")
    await caller.expect(pair.source, b"a", b"b")
    await send(pair.source, "t", b"c")

    await drain(pair)
    await send(pair.standby, "t", b"d")
    await caller.expect(pair.standby, b"c", b"d")

    await drain(pair.reversed)
    await send(pair.source, "t", b"e")
    await drain(pair)
    await send(pair.standby, "t", b"f")
    await caller.expect(pair.standby, b"e", b"f")

    await pair.standby.admin.delete_topic("t")
    await pair.standby.admin.create_topic("t", partitions=1)
    anew = [b"new %d" % number for number in range(8)]
    await send(pair.standby, "t", *anew)
    gateway = caller.gateway(pair.standby)
    refused = await asyncio.to_thread(gateway.call, "POST", caller.poll, {"done": caller.done})
    assert refused.error["code"] == "COMMIT_FENCED"
    caller.done = ""
    await caller.expect(pair.standby, *anew)


async def test_readers_beyond_the_moment_wait_for_the_promotion_and_skip_nothing(pair, caller, tmp_path):
    await pair.source.admin.create_topic("t", partitions=1)
    async with serving(tmp_path / "third") as broker, millpond.connect(broker.address) as standby:
        await Pair(pair.source, standby).mirror_once()
    await send(pair.source, "t", b"kept")

    # The restart gives the standby another leader epoch than the source has.
    async with serving(tmp_path / "third") as broker, millpond.connect(broker.address) as standby:
        await Pair(pair.source, standby).mirror_once()
        await send(pair.source, "t", b"lost")
        await caller.expect(pair.source, b"kept", b"lost")

        gateway = await asyncio.to_thread(caller.gateway, standby)
        early = await asyncio.to_thread(caller.first_event, gateway)
        assert early.get("event") == "failure"
        assert json.loads(early["data"])["retriable"]

        await mirror.promote(standby)
        await send(standby, "t", b"x", b"y")
        await caller.expect(standby, b"x", b"y")


async def test_readers_go_on_in_a_restored_topic(pair, caller, tmp_path):
    admin = pair.source.admin
    await admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"kept")
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        await send(pair.source, "t", b"lost")
        await caller.expect(pair.source, b"kept", b"lost")
        await admin.delete_topic("t")
        await restore(pair.source, store)
    await send(pair.source, "t", b"x", b"y")
    await caller.expect(pair.source, b"x", b"y")


async def test_a_topic_without_room_for_its_origin_is_promoted_and_named(pair):
    notes = {f"note.{number}": "taken" for number in range(64)}
    await pair.source.admin.create_topic("t", partitions=1, config=notes)
    await pair.mirror_once()
    promoted = await mirror.promote(pair.standby)
    assert promoted.missing == ()
    assert [note.partition(",")[0] for note in promoted.notes] == ["t has no room to note its origin"]


async def test_a_companion_has_its_own_origin_and_inherits_none(pair):
    async def origins(client, name):
        topic = await find_topic(client, name)
        return [origin.mark for origin in lineage_of(topic.topic_id, topic.config).origins]

    await pair.source.admin.create_topic("t", partitions=1)
    async with pair.source.producer() as producer:
        await producer.send("t", b"urgent", priority="high")
    await drain(pair)
    await pair.standby.admin.alter_topic("t", unset=["note.origin.0"])
    assert await origins(pair.standby, "t") == []
    companion = await find_topic(pair.source, "t.high")
    assert await origins(pair.standby, "t.high") == [topic_mark_of(companion.topic_id)]
