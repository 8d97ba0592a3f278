"""Section `mqtt` of the benchmark: the MQTT gateway beside mosquitto and amqtt, as far as they are installed.

All get the same bytes from the same clients, in turn, in one run. The gateway stores what needs to be kept on
the disk of a broker before it answers; mosquitto and amqtt keep it in their memory.
"""

from __future__ import annotations

import asyncio
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster

PAYLOAD: Final = b"x" * 100
ROUNDS: Final = 3
MESSAGES: Final = 5_000
"""In one round, from one client to one other."""
WINDOW: Final = 200
"""Messages that have left and have not arrived."""
SUBSCRIBERS: Final = 1_000
MESSAGES_TO_ALL: Final = 20
CLIENTS: Final = 5_000
END_SECONDS: Final = 120.0
OPENED_AT_ONCE: Final = 100

Row = dict[str, Any]


# --- packets of version 3.1.1 -----------------------------------------------------------------------------


def packet(kind: int, body: bytes) -> bytes:
    length, digits = len(body), b""
    while True:
        length, digit = divmod(length, 128)[0], length % 128
        digits += bytes([digit | (128 if length else 0)])
        if not length:
            return bytes([kind]) + digits + body


def text(value: str) -> bytes:
    return len(value).to_bytes(2) + value.encode()


def connect(client_id: str) -> bytes:
    return packet(0x10, text("MQTT") + b"\4\2\0\0" + text(client_id))


def subscribe(topic: str, qos: int) -> bytes:
    return packet(0x82, b"\0\1" + text(topic) + bytes([qos]))


def publish(topic: str, qos: int, packet_id: int = 0) -> bytes:
    return packet(0x30 | qos << 1, text(topic) + (packet_id.to_bytes(2) if qos else b"") + PAYLOAD)


class Line(asyncio.Protocol):
    """A connection of which all packets that come are of the same size, once it has subscribed."""

    def __init__(self) -> None:
        self.received = self.goal = 0
        self._reached: asyncio.Future[None] | None = None
        self._data = b""
        self.is_over = asyncio.Event()
        self.message: bytes | None = None
        """With QoS 1: what a message looks like. Each is acknowledged."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_over.set()

    def data_received(self, data: bytes) -> None:
        self.received += len(data)
        if self.message is not None:
            self._data += data
            size, at = len(self.message), len(self.message) - len(PAYLOAD) - 2
            count = len(self._data) // size
            ids = (self._data[n * size + at : n * size + at + 2] for n in range(count))
            self.transport.write(b"".join(b"\x40\2" + packet_id for packet_id in ids))
            self._data = self._data[count * size :]
        if self._reached is not None and self.received >= self.goal:
            self._reached.set_result(None)
            self._reached = None

    async def until(self, received: int) -> None:
        """Until so many bytes have come in all."""
        if self.received < received:
            self.goal, self._reached = received, asyncio.get_running_loop().create_future()
            async with asyncio.timeout(END_SECONDS):
                await self._reached


async def close(*lines: Line) -> None:
    """Disconnect them."""
    for each in lines:
        each.transport.write(b"\xe0\0")
        each.transport.close()
    await asyncio.gather(*(each.is_over.wait() for each in lines))


async def line(
    port: int, client_id: str, topic: str = "", qos: int = 0, kind: Callable[[], Line] = Line
) -> Line:
    """A client, which has subscribed if there is a topic."""
    _, found = await asyncio.get_running_loop().create_connection(kind, "127.0.0.1", port)
    found.transport.write(connect(client_id))
    await found.until(4)
    if topic:
        found.transport.write(subscribe(topic, qos))
        await found.until(9)
        found.message = publish(topic, 1, 1) if qos else None
    found.received = 0
    return found


# --- measurements -----------------------------------------------------------------------------------------


async def from_one_to_one(port: int, topic: str, qos: int, count: int = MESSAGES) -> float:
    """Messages a second that arrive, with a bounded number under way."""
    reader, writer = await line(port, "bench-reader", topic, qos), await line(port, "bench-writer")
    size = len(publish(topic, qos, 1))
    started = time.perf_counter()
    for sent in range(count):
        writer.transport.write(publish(topic, qos, sent % 65_535 + 1))
        if sent % (WINDOW // 4) == 0:
            await reader.until((sent - WINDOW) * size)
    await reader.until(count * size)
    took = time.perf_counter() - started
    if qos:
        await writer.until(4 * count)  # every PUBACK has come
    await close(reader, writer)
    return count / took


async def from_one_to_all(port: int) -> float:
    """Deliveries a second, of messages that each go to all subscribers."""
    topic = "bench/all"
    readers = await lines(port, SUBSCRIBERS, topic)
    writer, size = await line(port, "bench-writer"), len(publish(topic, 0))
    started = time.perf_counter()
    for sent in range(1, MESSAGES_TO_ALL + 1):
        writer.transport.write(publish(topic, 0))
        await asyncio.gather(*(reader.until((sent - 4) * size) for reader in readers))
    await asyncio.gather(*(reader.until(MESSAGES_TO_ALL * size) for reader in readers))
    took = time.perf_counter() - started
    await close(*readers, writer)
    return SUBSCRIBERS * MESSAGES_TO_ALL / took


async def lines(port: int, count: int, topic: str) -> list[Line]:
    """Clients that have subscribed to the same topic; some connect at once."""
    found: list[Line] = []
    while len(found) < count:
        together = range(len(found), min(count, len(found) + OPENED_AT_ONCE))
        found += await asyncio.gather(*(line(port, f"bench-{number}", topic) for number in together))
    return found


def memory_kb(pid: int) -> int:
    """What a process has of its own and in use."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(int(row.split()[1]) for row in rollup.splitlines() if row.startswith("Private"))


async def many_clients(port: int, pid: int) -> tuple[float, float]:
    """Connections a second, and kB of memory for each."""
    before, started = memory_kb(pid), time.perf_counter()
    found = await lines(port, CLIENTS, "bench/idle")
    rate, used = CLIENTS / (time.perf_counter() - started), memory_kb(pid) - before
    writer = await line(port, "bench-writer")
    writer.transport.write(publish("bench/idle", 0))  # they are all there
    await asyncio.gather(*(each.until(len(publish("bench/idle", 0))) for each in found))
    await close(*found, writer)
    return rate, used / CLIENTS


# --- servers ----------------------------------------------------------------------------------------------


@contextmanager
def running(*command: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, stderr=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def millpond(stack: ExitStack, _: Path) -> tuple[int, int]:
    """Port and process of a gateway, beside one broker."""
    cluster = stack.enter_context(LocalCluster())
    command = (sys.executable, "-m", "millpond", "gateway", "--mqtt", "127.0.0.1:0", "-o", "json")
    process = stack.enter_context(running(*command, "-b", cluster.bootstrap, stdout=subprocess.PIPE))
    assert process.stdout is not None
    return int(json.loads(process.stdout.readline())["mqtt"].rpartition(":")[2]), process.pid


def mosquitto(stack: ExitStack, directory: Path) -> tuple[int, int]:
    port = free_ports(1)[0]
    config = directory / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\nset_tcp_nodelay true\n"
    )
    return port, stack.enter_context(running("mosquitto", "-c", str(config))).pid


def amqtt(stack: ExitStack, directory: Path) -> tuple[int, int]:
    port = free_ports(1)[0]
    config = directory / "amqtt.yaml"
    config.write_text(
        f"listeners:\n  default:\n    type: tcp\n    bind: 127.0.0.1:{port}\n    max_connections: 10000\n"
        "plugins:\n  amqtt.plugins.authentication.AnonymousAuthPlugin:\n    allow_anonymous: true\n"
    )
    return port, stack.enter_context(running("amqtt", "-c", str(config))).pid


PEERS: Final = {"millpond": millpond, "mosquitto": mosquitto, "amqtt": amqtt}


async def until_ready(port: int) -> None:
    async with asyncio.timeout(END_SECONDS):
        while True:
            try:
                await close(await line(port, "bench-first"))
            except OSError:
                await asyncio.sleep(0.1)
            else:
                return


def mqtt() -> Iterator[Row]:
    """Messages over MQTT, from one client to one and to a thousand, and the memory of many clients."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd())))
        found = {}
        for name, start in PEERS.items():
            if name != "millpond" and shutil.which(name) is None:
                print(f"  {name} is not installed", flush=True)
                continue
            found[name] = start(stack, directory)
        for port, _ in found.values():
            asyncio.run(until_ready(port))
        yield from _rates(found)
        for name, (port, pid) in found.items():
            rate, used_kb = asyncio.run(many_clients(port, pid))
            yield _row(f"{name}, memory of each of {CLIENTS} clients", "kB", [used_kb], connected_per_s=rate)


def processor_s(pid: int) -> float:
    """What a process has used. Unlike rates, this hardly depends on what else the machine does."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _rates(found: dict[str, tuple[int, int]]) -> Iterator[Row]:
    kinds = {
        "QoS 0, one to one": lambda port: from_one_to_one(port, "bench/one", 0),
        "QoS 1, one to one": lambda port: from_one_to_one(port, "bench/one", 1),
        f"QoS 0, one to {SUBSCRIBERS}": from_one_to_all,
    }
    for kind, measured in kinds.items():
        rates: dict[str, list[float]] = {name: [] for name in found}
        used = {name: processor_s(pid) for name, (_, pid) in found.items()}
        for _ in range(ROUNDS):
            for name, (port, _pid) in found.items():
                rates[name].append(asyncio.run(measured(port)))
        messages = ROUNDS * (SUBSCRIBERS * MESSAGES_TO_ALL if measured is from_one_to_all else MESSAGES)
        for name, each in rates.items():
            cpu_us = 1e6 * (processor_s(found[name][1]) - used[name]) / messages
            ratio = median(each) / median(rates["millpond"])
            yield _row(f"{name}, {kind}", "messages/s", each, ratio_to_millpond=ratio, cpu_us=cpu_us)
    port, _ = found["millpond"]
    rates_of_queue = [asyncio.run(from_one_to_one(port, "$queue/bench", 1)) for _ in range(ROUNDS)]
    yield _row("millpond, a work queue, one to one", "messages/s", rates_of_queue)


def _row(name: str, unit: str, figures: list[float], **extra: float) -> Row:
    return Row(name=name, unit=unit, median=median(figures), min=min(figures), max=max(figures), **extra)


LONG_SECTIONS: Final = {"mqtt": mqtt}
