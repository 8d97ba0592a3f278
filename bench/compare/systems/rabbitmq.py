"""RabbitMQ, with pika.

Quorum queues sync before they confirm, and are its work queues. Streams can be read again, and are what its
documentation recommends for throughput; they do not sync, so they take records only in the settings that
keep them in memory. Over AMQP, streams have no groups.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

from bench.compare.processes import output, ports, program, running, until, until_listening
from bench.compare.settings import Setting
from bench.compare.system import QUIET_SECONDS, TOGETHER, Client, Note, Parts, Server, System

PERSISTENT: Final = pika.BasicProperties(delivery_mode=pika.DeliveryMode.Persistent)


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    server = program("rabbitmq-server", "/usr/lib/rabbitmq/bin/rabbitmq-server")
    control = program("rabbitmqctl", "/usr/lib/rabbitmq/bin/rabbitmqctl")
    nodes = setting.nodes
    epmd_port, *found = ports(1 + 2 * nodes)
    cookie = directory / ".erlang.cookie"
    cookie.write_text("BENCH")
    cookie.chmod(0o400)
    shared = {"HOME": str(directory), "ERL_EPMD_PORT": str(epmd_port), "ERL_EPMD_ADDRESS": "127.0.0.1"}
    on_loopback = "-kernel inet_dist_use_interface {127,0,0,1}"  # Erlang listens on all addresses otherwise
    shared |= dict.fromkeys(("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "RABBITMQ_CTL_ERL_ARGS"), on_loopback)
    epmd = (program("epmd"), "-port", str(epmd_port), "-address", "127.0.0.1")
    stack.enter_context(running(epmd, directory / "epmd.log"))
    names = [f"bench{node}@localhost" for node in range(nodes)]
    cluster = "cluster_formation.peer_discovery_backend = classic_config\n" + "".join(
        f"cluster_formation.classic_config.nodes.{number} = {name}\n" for number, name in enumerate(names, 1)
    )
    for node, name in enumerate(names):
        place = directory / str(node)
        place.mkdir()
        (place / "plugins").write_text("[].")
        (place / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{found[node]}\n{cluster}")
        environment = shared | {
            "RABBITMQ_NODENAME": name,
            "RABBITMQ_DIST_PORT": str(found[nodes + node]),
            "RABBITMQ_CONFIG_FILE": str(place / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(place / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(place),
            "RABBITMQ_LOG_BASE": str(place),
            "RABBITMQ_PID_FILE": str(place / "pid"),
        }
        stack.enter_context(running((server,), place / "out", environment))
    until_listening(found[:nodes])
    online = (control, "-n", names[0], "await_online_nodes", str(nodes))
    until(lambda: output(*online, environment=shared), subprocess.SubprocessError)
    return Server({"port": found[0]}, output(control, "version", environment=shared).strip())


def answer(ask: Callable[[Callable[[Any], None]], Any]) -> asyncio.Future[Any]:
    """What a call of pika hands to its callback."""
    future = asyncio.get_running_loop().create_future()
    ask(future.set_result)
    return future


class RabbitMQ(Client):
    """With callbacks, since pika's blocking client waits for each confirmation before it sends the next."""

    async def open(self, *, is_prompt: bool) -> None:
        # What is sent at a fixed rate has to be as durable as elsewhere.
        is_queue = self.purpose == "jobs" or (self.setting.sync and (self.purpose == "sent" or is_prompt))
        self._is_stream = not is_queue
        self._sent = self._confirmed = 0
        self._progress = asyncio.Event()
        parameters = pika.ConnectionParameters("127.0.0.1", self.address["port"], heartbeat=0)
        self._connection = await answer(lambda done: AsyncioConnection(parameters, done))
        self._channel = await answer(lambda done: self._connection.channel(on_open_callback=done))
        await answer(lambda done: self._channel.confirm_delivery(self._confirm, done))

    def _confirm(self, frame: Any) -> None:
        assert isinstance(frame.method, pika.spec.Basic.Ack), frame
        self._confirmed = max(self._confirmed, frame.method.delivery_tag)
        self._progress.set()

    async def _until_unconfirmed(self, count: int) -> None:
        while self._sent - self._confirmed > count:
            self._progress.clear()
            await self._progress.wait()

    async def close(self) -> None:
        await self._until_unconfirmed(0)
        self._connection.close()

    async def create(self) -> None:
        arguments = {"x-queue-type": "stream" if self._is_stream else "quorum"}
        declare = self._channel.queue_declare
        await answer(lambda done: declare(self.topic, durable=True, arguments=arguments, callback=done))

    async def offer(self, value: bytes) -> None:
        self._channel.basic_publish("", self.topic, value, PERSISTENT)
        self._sent += 1

    async def send(self, value: bytes) -> None:
        await self.offer(value)
        await self._until_unconfirmed(0)

    async def send_each(self, parts: Parts) -> None:
        for part in parts:
            for value in part:
                self._channel.basic_publish("", self.topic, value, PERSISTENT)
            self._sent += len(part)
            await self._until_unconfirmed(len(part))
        await self._until_unconfirmed(0)

    async def _consume(self, take: Callable[[int, bytes], None]) -> None:
        await answer(lambda done: self._channel.basic_qos(prefetch_count=2 * TOGETHER, callback=done))
        self._channel.basic_consume(
            self.topic,
            lambda _channel, method, _properties, body: take(method.delivery_tag, body),
            arguments={"x-stream-offset": "first"} if self._is_stream else None,
        )

    async def _consume_in_bulk(self, note: Note) -> None:
        """Acknowledge only as often as it takes to get more."""

        def take(tag: int, body: bytes) -> None:
            note(body)
            if not tag % TOGETHER:
                self._channel.basic_ack(tag, multiple=True)

        await self._consume(take)

    async def read(self) -> AsyncIterator[list[bytes]]:
        found: list[bytes] = []
        await self._consume_in_bulk(found.append)
        while True:
            await asyncio.sleep(QUIET_SECONDS)
            yield found[:]
            found.clear()

    async def drain(self, count: int) -> None:
        last = asyncio.Event()

        def take(tag: int, _body: bytes) -> None:
            self._channel.basic_ack(tag)
            if tag == count:
                last.set()

        await self._consume(take)
        await last.wait()
        # This is answered after the acknowledgements are taken. AMQP does not tell when they are stored.
        await answer(lambda done: self._channel.queue_declare(self.topic, passive=True, callback=done))

    async def follow(self, note: Note) -> None:
        await self._consume_in_bulk(note)
        await asyncio.Event().wait()

    async def handle(self, note: Note) -> None:
        def take(tag: int, body: bytes) -> None:
            note(body)
            self._channel.basic_ack(tag)

        await self._consume(take)
        await asyncio.Event().wait()


SYSTEM = System(serve, RabbitMQ)
