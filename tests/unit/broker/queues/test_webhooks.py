"""Webhooks are told of messages that have failed for good, and hold up nothing when they do not answer. All
servers here are the test's own, on loopback.
"""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace

import pytest

from millpond.admin.queues import new_webhook_secret
from millpond.wire.ranges import Range
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.queues.pending_changes import Death
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.core.queues.webhook import is_allowed
from millpond_broker.queues import webhooks as module
from millpond_broker.queues.web_requests import post, target_of
from millpond_broker.queues.webhooks import Webhooks
from millpond_broker.system import SystemClock
from tests.support.waiting import until

WAIT_SECONDS = 60
LOOPBACK = [ip_network("127.0.0.0/8")]
TOPIC, PARTITION = b"t" * 16, SimpleNamespace(topic_id=b"t" * 16, name=TopicPartition("emails", 2))
MANY_RETRIES = (0.001,) * 100
"""A slow machine may cut off a request before the server has read it."""
OK = b"HTTP/1.1 204 No Content\r\n\r\n"
MANUAL = Path(__file__).parents[4] / "docs/streams/webhooks.md"


class Server:
    """Answers one request after the other with these bytes, the last ones for ever; None: not at all."""

    def __init__(self, *answers) -> None:
        self.answers = list(answers)
        self.requests = []
        self.arrived = asyncio.Event()

    async def serve(self, reader, writer):
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
        except asyncio.IncompleteReadError:
            writer.close()
            return
        headers = dict(line.split(": ", 1) for line in head.split("\r\n")[1:-2])
        self.requests.append((head, headers, await reader.readexactly(int(headers["content-length"]))))
        self.arrived.set()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if answer is None:
            await reader.read()  # until the other end gives up
        else:
            writer.write(answer)
        writer.close()

    async def until(self, count):
        async with asyncio.timeout(WAIT_SECONDS):
            while len(self.requests) < count:
                self.arrived.clear()
                await self.arrived.wait()


@asynccontextmanager
async def listening(*answers):
    server = Server(*answers)
    listener = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    server.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}/dead?from=us"
    try:
        yield server
    finally:
        listener.close()


@asynccontextmanager
async def telling(url, networks=LOOPBACK, secret=None):
    """Webhooks of a broker whose one queue has this address."""
    secret = new_webhook_secret() if secret is None else secret
    settings = QueueSettings(webhook=url, webhook_secret=secret)
    topic = SimpleNamespace(topic_id=TOPIC, name="emails", queues={"mailer": settings})
    image = SimpleNamespace(topics={TOPIC: topic}, topic_ids={"emails": TOPIC})
    made = Webhooks(SimpleNamespace(image=image), SystemClock(), new_id=lambda: b"i" * 16, networks=networks)
    made.secret, made.queues = settings.webhook_secret, topic.queues
    running = asyncio.create_task(made.run())
    await asyncio.sleep(0)
    try:
        yield made
    finally:
        running.cancel()
        await asyncio.wait([running])


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(module, "GATHER_SECONDS", 0.001)
    monkeypatch.setattr(module, "REQUEST_BACKOFF", Backoff((0.001, 0.002)))


def dead(*offsets, reason="no"):
    return [Death(Range(offset, offset + 1), 3, reason) for offset in offsets]


async def test_a_webhook_can_check_what_it_is_told_as_the_manual_says():
    (check,) = re.findall(r"```python\n((?:(?!```).)*def is_genuine.*?)```", MANUAL.read_text(), re.DOTALL)
    names = {}
    exec(check, names)
    async with listening(OK) as server, telling(server.url) as webhooks:
        webhooks.died(PARTITION, "mailer", dead(7, 9))
        await server.until(1)
    ((head, headers, body),) = server.requests
    assert head.startswith("POST /dead?from=us HTTP/1.1\r\n")
    assert names["is_genuine"](webhooks.secret, headers, body)
    assert not names["is_genuine"](webhooks.secret, headers, body + b" ")
    assert not names["is_genuine"](new_webhook_secret(), headers, body)
    told = json.loads(body)["data"]
    assert (told["topic"], told["group"], told["count"]) == ("emails", "mailer", 2)
    assert told["messages"][1] == {"id": "emails-2-9", "attempts": 3, "reason": "no"}


@pytest.mark.parametrize(
    "answer",
    [
        None,
        b"HTTP/1.1 500 Oh\r\n\r\n",
        b"HTTP/1.1 302 Found\r\nlocation: /elsewhere\r\n\r\n",
        b"SSH-2.0-x\r\n",
        b"HTTP/1.1 100 Continue\r\nx: " + b"y" * 20_000,
        b"",
    ],
    ids=["hangs", "500", "redirects", "is no web server", "has no end", "hangs up"],
)
async def test_a_request_that_was_not_taken_is_sent_again(answer, monkeypatch):
    monkeypatch.setattr(module, "REQUEST_BACKOFF", Backoff(MANY_RETRIES))
    monkeypatch.setattr(module, "REQUEST_SECONDS", 0.2 if answer is None else WAIT_SECONDS)
    async with listening(answer, OK) as server, telling(server.url) as webhooks:
        webhooks.died(PARTITION, "mailer", dead(7))
        await server.until(1)
        monkeypatch.setattr(module, "REQUEST_SECONDS", WAIT_SECONDS)
        await server.until(2)
    (_, first, body), (head, second, again) = server.requests
    assert (first["webhook-id"], body) == (second["webhook-id"], again)
    assert "/elsewhere" not in head


async def test_what_dies_while_an_address_hangs_is_told_with_the_next_request(monkeypatch):
    monkeypatch.setattr(module, "LISTED_MAX", 5)
    monkeypatch.setattr(module, "REQUEST_BACKOFF", Backoff(MANY_RETRIES))
    monkeypatch.setattr(module, "REQUEST_SECONDS", 0.2)
    async with listening(None, OK) as server, telling(server.url) as webhooks:
        webhooks.died(PARTITION, "mailer", dead(0))
        await server.until(1)
        monkeypatch.setattr(module, "REQUEST_SECONDS", WAIT_SECONDS)
        for offset in range(1, 1001):
            webhooks.died(PARTITION, "mailer", dead(offset))
        await server.until(3)
    told = json.loads(server.requests[2][2])["data"]
    assert (told["count"], len(told["messages"])) == (1000, 5)


async def test_an_address_that_never_answers_well_is_given_up(caplog):
    async with listening(b"HTTP/1.1 500 Oh\r\n\r\n") as server, telling(server.url) as webhooks:
        webhooks.died(PARTITION, "mailer", dead(7))
        await server.until(3)
        await until(lambda: not webhooks._delivering)
    assert len(server.requests) == 3
    assert "webhook_given_up" in caplog.messages


async def test_a_corrected_address_is_tried_at_once(monkeypatch):
    monkeypatch.setattr(module, "REQUEST_BACKOFF", Backoff((3600.0,)))
    monkeypatch.setattr(module, "POLL_SECONDS", 0.001)
    bad = b"HTTP/1.1 500 Oh\r\n\r\n"
    async with listening(bad) as wrong, listening(OK) as right, telling(wrong.url) as webhooks:
        webhooks.died(PARTITION, "mailer", dead(7))
        await wrong.until(1)
        webhooks.queues["mailer"] = replace(webhooks.queues["mailer"], webhook=right.url)
        await right.until(1)


async def test_without_a_secret_nothing_is_told_and_nothing_breaks(caplog):
    async with listening(OK) as server, telling(server.url, secret="") as webhooks:
        webhooks.died(PARTITION, "mailer", dead(7))
        await until(lambda: not webhooks._delivering)
        webhooks.queues["mailer"] = replace(webhooks.queues["mailer"], webhook_secret=new_webhook_secret())
        webhooks.died(PARTITION, "mailer", dead(8))
        await server.until(1)
    assert "webhook_given_up" in caplog.messages


async def test_all_addresses_of_a_host_are_tried():
    async def several(_host, _port):
        return ["127.0.0.2", "127.0.0.1"]  # the server listens on the second one only

    async with listening(OK) as server:
        assert await post(target_of(server.url), {}, b"", LOOPBACK, several) == 204


async def test_private_addresses_need_leave():
    async with listening(OK) as server:
        with pytest.raises(PermissionError, match="webhook_networks"):
            await post(target_of(server.url), {}, b"", [])
        assert await post(target_of(server.url), {}, b"", LOOPBACK) == 204
    assert len(server.requests) == 1


async def test_a_name_without_an_address_is_an_error():
    async def nowhere(_host, _port):
        raise OSError("not known")

    with pytest.raises(OSError, match="not known"):
        await post(target_of("http://nowhere.invalid/"), {}, b"", LOOPBACK, nowhere)


def test_only_public_addresses_are_allowed_by_themselves():
    assert is_allowed("8.8.8.8", [])
    assert is_allowed("2a00:1450::1", [])
    ipv4 = "10.1.2.3 172.16.0.1 192.168.1.1 127.0.0.1 0.0.0.0 100.64.0.1 224.0.0.1 192.0.2.1".split()
    ipv6 = "::1 ::ffff:10.1.2.3 fe80::1%eth0 fd00::1 2002:a01:203::1 64:ff9b::a01:203 ff02::1".split()
    assert not [address for address in ipv4 + ipv6 if is_allowed(address, [])]
    assert is_allowed("::ffff:10.1.2.3", [ip_network("10.0.0.0/8")])


@pytest.mark.parametrize(
    "url",
    [
        "http://",
        "https://a b/",
        "http://x\r\ny",
        "http://a:0/",
        "http://a:99999/",
        "http://u:p@a/",
        "http://[::1/",
    ],
)
def test_an_address_that_is_none_is_refused(url):
    with pytest.raises(ValueError, match=r"^(has|is) "):
        target_of(url)
