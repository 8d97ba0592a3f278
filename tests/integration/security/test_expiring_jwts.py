"""Clients of each protocol go on while their JWTs expire, and lose their connections without a new one."""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from confluent_kafka import Consumer, Producer

import millpond.sync
from millpond._local.certificates import Authority
from millpond.gateways import SharedToken, batch_writer, encode_batch, find_topic
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import Disconnect, ReasonCode
from tests.integration.kafka.raw import RawClient, is_closed, sign_in
from tests.support.gateway import Gateway, open_stream, running
from tests.support.mqtt_client import MqttClient
from tests.support.provider import Provider
from tests.support.waiting import block_until

pytestmark = [pytest.mark.proofs, pytest.mark.timeout(240)]

LIFE_SECONDS = 10
LATE_SECONDS = 1.5
PORTS = ("--kafka", "127.0.0.1:0", "--mqtt", "127.0.0.1:0")
GROUPS = [str(uuid.UUID(int=number)) for number in range(590)]
"""They make a token of almost 32 KiB."""

APP = """
import os, pathlib, time
import millpond.sync
from millpond.tasks import App, current

app = App("shop")

def hold(name):
    with open("attempts", "a") as file:
        print(name, file=file)
    while not pathlib.Path("over").exists():
        time.sleep(0.1)
    return current().step("last", str, name)

@app.task(retries=0, name="thread")
def thread() -> str:
    return hold("thread")

@app.task(retries=0, name="process", run_in="process")
def process() -> str:
    return hold("process")

@app.task(retries=0, name="short")
def short(number: int) -> int:
    with open("attempts", "a") as file:
        print(number, file=file)
    return current().step("only", int, number)

if __name__ == "__main__":
    millpond.sync.connect().close()
    if os.fork():  # the child cannot use gRPC's core
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
    long = thread.enqueue(), process.enqueue()
    count = 0
    while not pathlib.Path("over").exists():
        assert short.enqueue(count).result(timeout=60) == count
        count += 1
    assert [job.result(timeout=60) for job in long] == ["thread", "process"]
    attempts = pathlib.Path("attempts").read_text().split()
    assert sorted(attempts) == sorted(["thread", "process", *map(str, range(count))])
"""


class Site(NamedTuple):
    """A cluster that trusts a provider, and a gateway whose own certificate is an administrator's."""

    cluster: LocalCluster
    admin: Any
    provider: Provider
    gateway: Gateway

    def token(self, lifetime: int = LIFE_SECONDS, group: str = "staff") -> str:
        return self.provider.token(sub="ann", lifetime=lifetime, groups=[*GROUPS, group])

    def mqtt(self, token: str, client_id: str = "", **options: Any) -> MqttClient:
        return MqttClient(self.gateway.ready["mqtt"], client_id, user=("any", token.encode()), **options)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    authority = Authority(tmp_path)
    config = {"security.required": True, "tls.client_ca": str(authority.certificate)}
    own = authority.client("admin")
    with (
        Provider() as provider,
        LocalCluster(secure=True, config=config) as cluster,
    ):
        monkeypatch.setenv("MILLPOND_CA", str(cluster.ca))
        monkeypatch.setenv("MILLPOND_CERTIFICATE", str(own.certificate))
        monkeypatch.setenv("MILLPOND_KEY", str(own.key))
        with cluster.sync_client() as client:
            admin = client.admin
            admin.add_issuer("corp", provider.url, audience="millpond", groups_claim="groups")
            admin.add_rule("corp:group:staff", "administer", "cluster")
            admin.add_rule("corp:group:devices", "read", "mqtt:#")
            admin.add_rule("corp:group:devices", "write", "mqtt:#")
            # A renewed token must need no second place.
            with running(cluster.bootstrap, *PORTS, "--max-credentials", "1") as gateway:
                yield Site(cluster, admin, provider, gateway)


class Run:
    """Clients that work until `over` is set. Each method checks that all its work was done exactly once."""

    def __init__(self, site: Site, folder: Path) -> None:
        self.site = site
        self.folder = folder
        self.file = folder / "token"
        self.over = threading.Event()
        (folder / "attempts").touch()
        self.renew()

    def renew(self, lifetime: int = LIFE_SECONDS) -> None:
        (self.folder / "next").write_text(self.site.token(lifetime))
        (self.folder / "next").replace(self.file)
        self.ends_at = time.time() + lifetime

    def renew_at(self, seconds_after_expiry: float) -> None:
        block_until(lambda: time.time() >= self.ends_at + seconds_after_expiry)
        self.renew()

    @property
    def has_long_jobs(self) -> bool:
        return {"thread", "process"} <= set((self.folder / "attempts").read_text().split())

    def values(self) -> Iterator[bytes]:
        for number in itertools.count():
            is_last = self.over.wait(0.2)
            yield b"%d" % number
            if is_last:
                return

    @contextmanager
    def python(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        variables = {"MILLPOND_TOKEN_FILE": str(self.file), "MILLPOND_BOOTSTRAP": self.site.cluster.bootstrap}
        command = sys.executable, *arguments
        with subprocess.Popen(command, cwd=self.folder, env=os.environ | variables) as process:
            try:
                yield process
            finally:
                process.terminate()

    def tasks(self) -> None:
        (self.folder / "shop.py").write_text(APP)
        with (
            self.python("-m", "millpond", "tasks", "run", "shop:app", "--processes", "1") as worker,
            self.python("shop.py") as caller,
        ):
            assert caller.wait(150) == 0
            assert worker.poll() is None

    def sdk(self) -> None:
        self.site.admin.create_topic("sdk", partitions=1)
        with (
            millpond.sync.connect(self.site.cluster.bootstrap, token_file=self.file) as client,
            client.producer() as producer,
            client.consumer("sdk", group="sdk") as consumer,
        ):
            for value in self.values():
                producer.send("sdk", value)
                assert [record.value for record in consumer.poll(timeout=30)] == [value]

    def http(self) -> None:
        token_at = lru_cache(1)(lambda _second: self.site.token())

        def post(path: str, body: object) -> Any:
            token = token_at(int(time.time()))
            return self.site.gateway.ok("POST", path, body, Authorization=f"Bearer {token}")

        post("/v1/topics", {"name": "http", "partitions": 1})
        poll = post("/subscribe", {"group": "http", "topics": ["http"]})["poll"]
        done = ""
        receipts = []
        for value in self.values():
            text = f"number {value.decode()}"
            post("/produce", {"topic": "http", "value": text})
            polled = post(poll, {"done": done, "wait": 20})
            leased = post("/v1/queues/http/receive", {"group": "leases", "wait": 20})
            assert [each["value"] for each in polled["messages"] + leased["messages"]] == [text, text]
            done = polled["done"]
            receipts.append({"receipt": leased["messages"][0]["receipt"]})
        for receipt in receipts:
            assert "error" not in str(post("/v1/queues/settle", [receipt]))

    def kafka(self, protocol: str) -> None:
        self.site.admin.create_topic(protocol, partitions=1)
        settings = {
            "bootstrap.servers": self.site.gateway.ready["kafka"],
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "OAUTHBEARER",
            "oauth_cb": lambda _: (self.site.token(), time.time() + LIFE_SECONDS / 2),
        }
        producer = Producer(settings | {"enable.idempotence": True})
        group = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest"}
        assignments = []
        with closing(Consumer(settings | group)) as consumer:
            consumer.subscribe([protocol], on_assign=lambda _, partitions: assignments.extend(partitions))

            def next_message() -> list[Any]:
                producer.poll(0)
                return consumer.consume(1, 0.1)

            for value in self.values():
                producer.produce(protocol, value)
                assert block_until(next_message)[0].value() == value
        assert producer.flush(30) == 0
        assert len(assignments) == 1, "a new token causes no rebalance"

    def mqtt(self, group: str) -> None:
        """Staff get a session pool of their own, and devices join that of the gateway."""

        def connect(client_id: str = "", **options: Any) -> MqttClient | None:
            began = time.time()
            client = self.site.mqtt(self.site.token(group=group), client_id, **options)
            assert client.connack.reason in (ReasonCode.SUCCESS, ReasonCode.SERVER_UNAVAILABLE)
            if client.connack.reason is ReasonCode.SUCCESS and time.time() < began + LIFE_SECONDS / 2:
                return client
            client.cut()  # the machine is busy
            return None

        def subscriber() -> MqttClient:
            return block_until(lambda: connect(group, clean=False, session_expiry_s=300))

        with subscriber() as client:
            client.subscribe(group, qos=1)
        for value in self.values():
            with block_until(connect) as client:
                assert client.publish(group, value) is ReasonCode.SUCCESS
            with subscriber() as client:
                assert client.payloads(1) == [value]
                if not self.over.is_set():
                    assert client.expect(Disconnect).reason is ReasonCode.NOT_AUTHORIZED


def test_all_work_is_done_once_through_three_expiries_and_new_keys(site: Site, tmp_path: Path) -> None:
    run = Run(site, tmp_path)
    assert run.file.stat().st_size > 30 << 10
    clients: list[Callable[[], None]] = [run.tasks, run.sdk, run.http]
    clients += [partial(run.kafka, protocol) for protocol in ("classic", "consumer")]
    clients += [partial(run.mqtt, group) for group in ("staff", "devices")]
    with ThreadPoolExecutor(len(clients)) as threads:
        working = [threads.submit(client) for client in clients]
        try:
            # The expiries count once the long jobs are running.
            block_until(lambda: run.renew_at(-LIFE_SECONDS / 2) or run.has_long_jobs, seconds=90)
            run.renew_at(-2)
            site.provider.rotate()
            run.renew_at(-2)
            run.renew_at(LATE_SECONDS)
        finally:
            run.renew(300)
            run.over.set()
            (tmp_path / "over").touch()
    if failures := [error for each in working if (error := each.exception())]:
        raise BaseExceptionGroup("some clients have failed", failures)


@pytest.mark.parametrize("end", ["expiry", "removal"])
def test_connections_end_with_their_token(site: Site, end: str) -> None:
    """Neither a longer token of the same person nor the gateway's certificate keeps them open."""
    lifetime = LIFE_SECONDS if end == "expiry" else 300
    site.admin.create_topic("orders", partitions=1)
    with ExitStack() as stack:
        lasting = site.token(600)
        site.gateway.ok("GET", "/v1/topics", Authorization=f"Bearer {lasting}")
        stack.enter_context(site.mqtt(lasting))
        staying, kafka = (stack.enter_context(RawClient(site.gateway.ready["kafka"])) for _ in range(2))
        sign_in(staying, lasting)

        token = site.token(lifetime)
        shown = {"Authorization": f"Bearer {token}"}
        assert 0 < sign_in(kafka, token).total_seconds() <= lifetime
        stream = stack.enter_context(open_stream(site.gateway, "/v1/topics/orders/stream", **shown))
        mqtt = [stack.enter_context(site.mqtt(each)) for each in (token, site.token(lifetime, "devices"))]
        assert [client.connack.reason for client in mqtt] == [ReasonCode.SUCCESS] * 2
        if end == "removal":
            site.admin.remove_issuer("corp")

        events = stream.read()
        assert end == "removal" or b"UNAUTHENTICATED" in events
        for client in mqtt:
            client.expect(Disconnect)
        block_until(lambda: is_closed(kafka))
        assert is_closed(staying) is (end == "removal")
        block_until(lambda: site.gateway.call("GET", "/v1/topics", **shown).status == 401, seconds=2)


def test_a_token_that_is_not_valid_here_does_not_get_the_rights_of_the_gateway(site: Site) -> None:
    with Provider() as other:
        tokens = other.token(), site.provider.token(aud="another"), site.provider.token(lifetime=-600)
    for token in tokens:
        assert site.gateway.call("GET", "/v1/topics", Authorization=f"Bearer {token}").status == 401
        with RawClient(site.gateway.ready["kafka"]) as raw:
            raw.ask(17, 1, "SaslHandshake", mechanism="OAUTHBEARER")
            message = f"n,,\x01auth=Bearer {token}\x01\x01".encode()
            answer = raw.ask(36, 2, "SaslAuthenticate", auth_bytes=message)
            assert answer.error_code.name == "sasl_authentication_failed"
        with site.mqtt(token) as client:
            assert client.connack.reason is ReasonCode.BAD_USER_NAME_OR_PASSWORD


async def test_batches_that_are_tried_only_once_pass_an_expiry(site: Site) -> None:
    """Kafka's producers may have no retries, or hear of no failure."""
    batch = bytes(encode_batch([b"one"], int(1000 * time.time())).data)
    ends_at = time.monotonic() + LIFE_SECONDS / 2
    token: Any = SharedToken("corp:ann", site.token(LIFE_SECONDS // 2), ends_at)
    async with millpond.connect(site.cluster.bootstrap, token=token) as client:
        await client.admin.create_topic("orders", partitions=1)
        write = partial(batch_writer(client).write, await find_topic(client, "orders"), 0, batch)
        await write("all")
        token.renew(site.token(300), ends_at + 300)
        count = 1
        while time.monotonic() < ends_at + LATE_SECONDS:
            _, last = await asyncio.gather(write("none"), write("all"))
            count += 2
            assert last.offset == count - 1


def test_tokens_with_other_groups_do_not_share_their_rights(site: Site) -> None:
    for group, status in (("staff", 201), ("devices", 403)):
        shown = f"Bearer {site.token(300, group)}"
        assert site.gateway.call("POST", "/v1/topics", {"name": group}, Authorization=shown).status == status


def test_tokens_for_a_proxy_are_anonymous_and_take_no_place() -> None:
    with (
        Provider() as proxy,
        LocalCluster() as cluster,
        running(cluster.bootstrap, "--max-credentials", "1") as gateway,
        ExitStack() as stack,
    ):
        path = f"/v1/topics/{gateway.topic()}/stream"
        for name in ("ann", "bob", "cem"):
            stack.enter_context(open_stream(gateway, path, Authorization=f"Bearer {proxy.token(sub=name)}"))
