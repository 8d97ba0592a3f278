"""Work queues beside those of others: `make bench-queues` installs the clients that this needs.

Three nodes each, one system after the other, with the same messages and one worker in this process. Every
node syncs what it writes before it answers, and a majority has it. Each message is acknowledged by itself.
Servers that are not installed are skipped, and named: `rabbitmq-server`, `redis-server` (7.2 or later) and
`nats-server` (2.10 or later), which `make bench-queues` builds where there is Go.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

from millpond import Client, Message, Producer
from millpond.testing import LocalCluster
from millpond.worker import Settlement

MESSAGES = 50_000
MESSAGE_BYTES = 100
ROUNDS = 3
TOGETHER = 1_000
"""Messages that a worker may have at once."""
RATE = 200
RATE_SECONDS = 10.0
LATE_SECONDS_MAX = 30.0
"""For the last messages, where a system cannot keep up."""
START_SECONDS_MAX = 90.0
VALUE = b"x" * MESSAGE_BYTES

T = TypeVar("T")
Row = dict[str, Any]


class Skipped(Exception):
    """Something is not installed. The text says what."""


class Peer(ABC):
    """One system with a queue, while it is entered."""

    name: str

    @abstractmethod
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        """Start it. What `stack` gets ends it."""

    @abstractmethod
    def fill(self) -> None:
        """Put the messages into an empty queue."""

    @abstractmethod
    def drain(self) -> float:
        """Seconds from the first message until all are acknowledged."""

    @abstractmethod
    def follow(self, took: list[float], over: threading.Event) -> None:
        """Take messages as they come, acknowledge them and note their age in ms, until it is over."""

    @abstractmethod
    def sender(self) -> Callable[[bytes], None]:
        """Sends a message, and does not wait for an answer."""


def age_ms(value: bytes) -> float:
    """Of a message that has its time."""
    return 1000 * (time.perf_counter() - float(value))


# --- ours ------------------------------------------------------------------------------------------------


class Millpond(Peer):
    name = "millpond"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._cluster = stack.enter_context(LocalCluster(brokers=3))
        # One event loop for all: gRPC minds a second one.
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        self._client: Client = self._run(self._create())
        stack.callback(lambda: self._run(self._client.close()))

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _create(self) -> Client:
        client = await self._cluster.client()
        await client.admin.create_topic("jobs", partitions=3)
        return client

    def fill(self) -> None:
        self._run(self._fill())

    async def _fill(self) -> None:
        async with self._client.producer() as producer:
            await producer.send_many("jobs", [VALUE] * MESSAGES)

    def drain(self) -> float:
        return self._run(self._drain())

    async def _drain(self) -> float:
        seen, began, last = 0, 0.0, dict[int, Settlement]()
        async with self._client.worker("jobs", group="workers") as worker:
            async for message in worker:
                began = began or time.perf_counter()
                last[message.partition] = message.ack()
                seen += 1
                if seen == MESSAGES:
                    break
            await asyncio.gather(*map(_durable, last.values()))
            return time.perf_counter() - began

    def follow(self, took: list[float], over: threading.Event) -> None:
        self._run(self._follow(took, over))

    async def _follow(self, took: list[float], over: threading.Event) -> None:
        async def handle(message: Message[Any, Any]) -> None:
            took.append(age_ms(message.value))

        async with self._client.worker("jobs", group="workers") as worker:
            running = asyncio.create_task(worker.run(handle))
            while not over.is_set():
                await asyncio.sleep(0.1)
            await worker.close()
            await running

    def sender(self) -> Callable[[bytes], None]:
        producer = self._run(self._open_producer())

        def send(value: bytes) -> None:
            asyncio.run_coroutine_threadsafe(producer.enqueue("jobs", value), self._loop)

        return send

    async def _open_producer(self) -> Producer[Any, Any]:
        return await self._client.producer()


async def _durable(settlement: Settlement) -> None:
    await settlement


# --- servers of others -----------------------------------------------------------------------------------


def program(name: str, *more: str) -> str:
    """The path of a program. Raises Skipped."""
    for place in (*more, shutil.which(name)):
        if place is not None and Path(place).exists():
            return place
    raise Skipped(f"{name} is not installed")


def client_of(name: str) -> Any:
    """The module of a client. Raises Skipped."""
    try:
        return import_module(name)
    except ImportError:
        raise Skipped(f"the client {name} is not installed: make bench-queues installs it") from None


def ports(count: int) -> list[int]:
    """Free ones."""
    with ExitStack() as stack:
        found = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in found]


@contextmanager
def running(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    """A server of its own, which ends with this."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            command, stdout=file, stderr=file, env={**os.environ, **(environment or {})}, cwd=log.parent
        )
        try:
            yield
        finally:
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def until(works: Callable[[], Any], errors: type[BaseException] | tuple[type[BaseException], ...]) -> Any:
    """What it returns, once it does."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            return works()
        except errors:
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.25)


class RabbitMQ(Peer):
    """Quorum queues, with pika."""

    name = "RabbitMQ, quorum queue"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._pika = client_of("pika")
        server = program("rabbitmq-server", "/usr/lib/rabbitmq/bin/rabbitmq-server")
        control = program("rabbitmqctl", "/usr/lib/rabbitmq/bin/rabbitmqctl")
        (epmd_port, *others) = ports(7)
        cookie = directory / ".erlang.cookie"
        cookie.write_text("BENCH")
        cookie.chmod(0o400)
        shared = {"HOME": str(directory), "ERL_EPMD_PORT": str(epmd_port), "ERL_EPMD_ADDRESS": "127.0.0.1"}
        epmd = (program("epmd"), "-port", str(epmd_port), "-address", "127.0.0.1")
        stack.enter_context(running(epmd, directory / "epmd.log"))
        names = [f"bench{number}@localhost" for number in range(3)]
        nodes = "".join(
            f"cluster_formation.classic_config.nodes.{number} = {name}\n"
            for number, name in enumerate(names, start=1)
        )
        for number, name in enumerate(names):
            place = directory / f"rabbit{number}"
            place.mkdir()
            (place / "plugins").write_text("[].")
            (place / "rabbitmq.conf").write_text(
                f"listeners.tcp.1 = 127.0.0.1:{others[number]}\n"
                f"cluster_formation.peer_discovery_backend = classic_config\n{nodes}"
            )
            environment = shared | {
                "RABBITMQ_NODENAME": name,
                "RABBITMQ_DIST_PORT": str(others[3 + number]),
                "RABBITMQ_CONFIG_FILE": str(place / "rabbitmq.conf"),
                "RABBITMQ_ENABLED_PLUGINS_FILE": str(place / "plugins"),
                "RABBITMQ_MNESIA_BASE": str(place),
                "RABBITMQ_LOG_BASE": str(place),
                "RABBITMQ_PID_FILE": str(place / "pid"),
            }
            stack.enter_context(running((server,), place / "out", environment))
        online = (control, "-n", names[0], "await_online_nodes", "3")
        environment = {**os.environ, **shared}
        until(
            lambda: subprocess.run(online, check=True, capture_output=True, env=environment, timeout=60),
            subprocess.SubprocessError,
        )
        self._port = others[0]
        self._channel = self._connect()
        quorum = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
        self._channel.queue_declare("jobs", durable=True, arguments=quorum)

    def _connect(self) -> Any:
        parameters = self._pika.ConnectionParameters("127.0.0.1", self._port, heartbeat=600)
        return until(
            lambda: self._pika.BlockingConnection(parameters).channel(), self._pika.exceptions.AMQPError
        )

    def fill(self) -> None:
        channel, properties = self._connect(), self._pika.BasicProperties(delivery_mode=2)
        for _ in range(MESSAGES):
            channel.basic_publish("", "jobs", VALUE, properties)
        channel.connection.close()  # is answered after them

    def drain(self) -> float:
        channel, began = self._connect(), 0.0
        channel.basic_qos(prefetch_count=TOGETHER)
        for method, _, _body in islice(channel.consume("jobs"), MESSAGES):
            began = began or time.perf_counter()
            channel.basic_ack(method.delivery_tag)
        channel.cancel()
        channel.queue_declare("jobs", passive=True)  # is answered after the acknowledgements
        took = time.perf_counter() - began
        channel.connection.close()
        return took

    def follow(self, took: list[float], over: threading.Event) -> None:
        channel = self._connect()
        channel.basic_qos(prefetch_count=10)
        for method, _, body in channel.consume("jobs", inactivity_timeout=0.1):
            if method is not None:
                took.append(age_ms(body))
                channel.basic_ack(method.delivery_tag)
            elif over.is_set():
                break
        channel.connection.close()

    def sender(self) -> Callable[[bytes], None]:
        channel, properties = self._connect(), self._pika.BasicProperties(delivery_mode=2)
        return lambda value: channel.basic_publish("", "jobs", value, properties)


class Redis(Peer):
    """Streams with a group, with redis-py."""

    name = "Redis, stream"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._redis = client_of("redis")
        server, found = program("redis-server"), ports(3)
        self._port = found[0]
        for number, port in enumerate(found):
            place = directory / f"redis{number}"
            place.mkdir()
            command = [server, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(place), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always"]
            if number:
                command += ["--replicaof", f"127.0.0.1 {found[0]}"]
            stack.enter_context(running(command, place / "out"))
        client = self._connect()
        errors = self._redis.exceptions
        until(client.ping, errors.ConnectionError)
        until(lambda: self._two_replicas(client), ValueError)
        client.xgroup_create("jobs", "workers", id="0", mkstream=True)
        try:
            self._wait(client)
        except errors.ResponseError:
            raise Skipped(
                "redis-server is older than 7.2, and cannot say what its replicas have synced"
            ) from None

    def _connect(self) -> Any:
        return self._redis.Redis("127.0.0.1", self._port)

    @staticmethod
    def _two_replicas(client: Any) -> None:
        if client.info("replication")["connected_slaves"] < 2:
            raise ValueError("replicas are missing")

    @staticmethod
    def _wait(client: Any) -> None:
        """Until this node and another one have synced everything."""
        client.execute_command("WAITAOF", 1, 1, 10_000)

    def fill(self) -> None:
        client = self._connect()
        for _ in range(MESSAGES // TOGETHER):
            pipeline = client.pipeline(transaction=False)
            for _ in range(TOGETHER):
                pipeline.xadd("jobs", {"value": VALUE})
            pipeline.execute()
        self._wait(client)

    def _take(self, client: Any, count: int, block_ms: int) -> list[tuple[bytes, dict[bytes, bytes]]]:
        found = client.xreadgroup("workers", "worker", {"jobs": ">"}, count=count, block=block_ms)
        return found[0][1] if found else []

    def drain(self) -> float:
        client, seen, began = self._connect(), 0, 0.0
        while seen < MESSAGES:
            messages = self._take(client, TOGETHER, 1000)
            began = began or time.perf_counter()
            pipeline = client.pipeline(transaction=False)
            for number, _ in messages:
                pipeline.xack("jobs", "workers", number)
            pipeline.execute()
            self._wait(client)
            seen += len(messages)
        return time.perf_counter() - began

    def follow(self, took: list[float], over: threading.Event) -> None:
        client = self._connect()
        while not over.is_set():
            # It does not wait for replicas here: no other worker waits for its acknowledgements either.
            for number, fields in self._take(client, 10, 100):
                took.append(age_ms(fields[b"value"]))
                client.xack("jobs", "workers", number)

    def sender(self) -> Callable[[bytes], None]:
        client = self._connect()
        return lambda value: client.xadd("jobs", {"value": value}) and None


async def _unheard(_error: Exception) -> None:
    """What a client logs otherwise, while the servers start."""


class Nats(Peer):
    """JetStream with a pull consumer, with nats-py."""

    name = "NATS, JetStream pull"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._nats = client_of("nats")
        self._stack = stack
        server, found = program("nats-server"), ports(6)
        routes = ", ".join(f"nats://127.0.0.1:{port}" for port in found[3:])
        for number in range(3):
            place = directory / f"nats{number}"
            place.mkdir()
            (place / "conf").write_text(
                f"server_name: n{number}\nhost: 127.0.0.1\nport: {found[number]}\n"
                f'jetstream {{ store_dir: "{place}", sync_interval: always }}\n'
                f"cluster {{ name: bench, listen: 127.0.0.1:{found[3 + number]}, routes: [{routes}] }}\n"
            )
            command = (server, "-c", str(place / "conf"))
            if subprocess.run((*command, "-t"), capture_output=True, check=False).returncode:
                raise Skipped("nats-server is older than 2.10, and cannot sync each message")
            stack.enter_context(running(command, place / "out"))
        self._address = f"nats://127.0.0.1:{found[0]}"
        asyncio.run(self._create())

    async def _create(self) -> None:
        api, deadline = import_module("nats.js.api"), time.monotonic() + START_SECONDS_MAX
        while True:
            with suppress(Exception):  # the cluster elects its leaders
                connection = await self._nats.connect(self._address, connect_timeout=2, error_cb=_unheard)
                try:
                    await connection.jetstream().add_stream(
                        name="jobs",
                        subjects=["jobs"],
                        num_replicas=3,
                        storage=api.StorageType.FILE,
                        retention=api.RetentionPolicy.WORK_QUEUE,
                    )
                    return
                finally:
                    await connection.close()
            if time.monotonic() >= deadline:
                raise Skipped("nats-server makes no cluster")
            await asyncio.sleep(0.5)

    async def _subscribed(self) -> tuple[Any, Any]:
        connection = await self._nats.connect(self._address)
        api = import_module("nats.js.api")
        config = api.ConsumerConfig(max_ack_pending=2 * TOGETHER)
        return connection, await connection.jetstream().pull_subscribe("jobs", "worker", config=config)

    def fill(self) -> None:
        asyncio.run(self._fill())

    async def _fill(self) -> None:
        connection = await self._nats.connect(self._address)
        stream = connection.jetstream(timeout=60)
        for _ in range(MESSAGES // TOGETHER):
            await asyncio.gather(*(stream.publish("jobs", VALUE) for _ in range(TOGETHER)))
        await connection.close()

    def drain(self) -> float:
        return asyncio.run(self._drain())

    async def _drain(self) -> float:
        connection, subscription = await self._subscribed()
        seen, began = 0, 0.0
        while seen < MESSAGES:
            messages = await subscription.fetch(TOGETHER, timeout=10)
            began = began or time.perf_counter()
            for message in messages:
                await message.ack()
            seen += len(messages)
        while (await subscription.consumer_info()).num_ack_pending:
            await asyncio.sleep(0.001)
        took = time.perf_counter() - began
        await connection.close()
        return took

    def follow(self, took: list[float], over: threading.Event) -> None:
        asyncio.run(self._follow(took, over))

    async def _follow(self, took: list[float], over: threading.Event) -> None:
        connection, subscription = await self._subscribed()
        while not over.is_set():
            with suppress(self._nats.errors.TimeoutError):
                for message in await subscription.fetch(1, timeout=0.2):
                    took.append(age_ms(message.data))
                    await message.ack()
        await connection.close()

    def sender(self) -> Callable[[bytes], None]:
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        connection = asyncio.run_coroutine_threadsafe(self._nats.connect(self._address), loop).result()
        self._stack.callback(loop.call_soon_threadsafe, loop.stop)
        self._stack.callback(lambda: asyncio.run_coroutine_threadsafe(connection.close(), loop).result())
        stream = connection.jetstream()

        def send(value: bytes) -> None:
            asyncio.run_coroutine_threadsafe(stream.publish("jobs", value), loop)

        return send


# --- the comparison --------------------------------------------------------------------------------------

PEERS: tuple[type[Peer], ...] = (Millpond, RabbitMQ, Redis, Nats)


def compare() -> Iterator[Row]:
    """Acknowledged messages a second of one worker, and ms from a send to its handler, beside others."""
    ours = 0.0
    for kind in PEERS:
        with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
            try:
                peer = kind(Path(directory), stack)
            except Skipped as reason:
                sys.stderr.write(f"SKIPPED {kind.name}: {reason}\n")
                continue
            rates = []
            for _ in range(ROUNDS):
                peer.fill()
                rates.append(MESSAGES / peer.drain())
            ours = ours or median(rates)
            took = _ages(peer)
            yield Row(
                name=f"{kind.name}, drained",
                unit="msg/s",
                median=median(rates),
                min=min(rates),
                max=max(rates),
                **{"millpond is": ours / median(rates)},
            )
            yield Row(
                name=f"{kind.name}, send to handler at {RATE}/s",
                unit="ms",
                median=took[len(took) // 2],
                min=took[0],
                max=took[-1],
                p99=took[len(took) * 99 // 100],
            )


def _ages(peer: Peer) -> list[float]:
    """Of messages when they reach their handler, sorted."""
    took: list[float] = []
    over = threading.Event()
    following = threading.Thread(target=peer.follow, args=(took, over))
    following.start()
    send = peer.sender()
    for seconds in (2.0, RATE_SECONDS):  # the first ones warm up
        took.clear()
        began, messages = time.perf_counter(), int(seconds * RATE)
        for number in range(messages):
            time.sleep(max(0.0, began + number / RATE - time.perf_counter()))
            send(f"{time.perf_counter():.6f}".encode())
        deadline = time.monotonic() + LATE_SECONDS_MAX
        while len(took) < messages and time.monotonic() < deadline:
            time.sleep(0.05)
    over.set()
    following.join()
    return sorted(took)


LONG_SECTIONS: dict[str, Callable[[], Iterator[Row]]] = {"queue-peers": compare}
