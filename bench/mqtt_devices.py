"""One MQTT gateway with many devices, each with a token of its own: `python -m bench.mqtt_devices [COUNT]`.

All connect, publish to their own topic, and get a command. Then one token is revoked.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import resource
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, TypeVar

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import (
    Connack,
    Connect,
    Disconnect,
    Packet,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, encode

T = TypeVar("T")
AT_ONCE: Final = 100
WAIT_SECONDS: Final = 60.0


class Device:
    """A client that sends one packet, and waits for one."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.token = ""
        self._reader = Reader(1 << 20, Version.V5_0)

    async def connect(self, port: int) -> None:
        self._input, self._output = await asyncio.open_connection("127.0.0.1", port)
        answer = await self.ask(Connect(client_id=self.name, password=self.token.encode()))
        assert isinstance(answer, Connack), answer
        assert not answer.reason.is_failure, answer

    async def ask(self, packet: Packet) -> Packet:
        self._output.write(encode(packet, Version.V5_0))
        return await self.read()

    async def read(self) -> Packet:
        async with asyncio.timeout(WAIT_SECONDS):
            while data := await self._input.read(1 << 16):
                if found := list(self._reader.feed(data)):
                    return found[0]
        raise ConnectionError(f"{self.name} was disconnected")

    async def work(self) -> None:
        subscribe = Subscribe(1, (Subscription(f"devices/{self.name}/commands", 0),))
        assert isinstance(answer := await self.ask(subscribe), Suback), answer
        assert await self.ask(Publish(f"devices/{self.name}/state", b"x", 1, packet_id=2)) == Puback(2)
        assert isinstance(
            answer := await self.ask(Publish(f"devices/{self.name}/commands", b"x")), Publish
        ), answer

    def close(self) -> None:
        self._output.close()


async def timed(what: str, step: Callable[[T], Awaitable[object]], items: Iterable[T]) -> None:
    """Do a step for all items, AT_ONCE at a time, and print how long that took."""
    left, began = iter(items), time.monotonic()

    async def work() -> None:
        for item in left:
            await step(item)

    await asyncio.gather(*(work() for _ in range(AT_ONCE)))
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)


@asynccontextmanager
async def gateway(bootstrap: str, token: str) -> AsyncIterator[tuple[int, int]]:
    """Run a gateway with this token, and yield its process id and its port."""
    words = (
        "-m",
        "millpond",
        "gateway",
        "--mqtt",
        "127.0.0.1:0",
        "--no-mqtt-anonymous",
        "-o",
        "json",
        "-b",
        bootstrap,
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, *words, stdout=asyncio.subprocess.PIPE, env=os.environ | {"MILLPOND_TOKEN": token}
    )
    try:
        assert process.stdout is not None, "it is a pipe"
        yield process.pid, int(json.loads(await process.stdout.readline())["mqtt"].rpartition(":")[2])
    finally:
        process.terminate()
        await process.wait()


def peak_mib(pid: int) -> int:
    """Return the most memory that a process has had."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


async def measure(cluster: LocalCluster, count: int) -> None:
    devices = [Device(f"device-{number}") for number in range(count)]
    async with cluster.client() as client:
        admin = client.admin

        async def provide(device: Device) -> None:
            device.token = await admin.create_token(device.name)

        async def revoke(device: Device) -> None:
            await admin.revoke_token(device.token)
            assert isinstance(await device.read(), Disconnect)

        await admin.add_rule("gateway", "administer", "topic:mqtt.*")
        await admin.add_rule("role:devices", "administer", "mqtt:devices/{name}/#")
        await admin.add_members("role:devices", *(device.name for device in devices))
        await timed(f"{count} tokens are created", provide, devices)
        async with gateway(cluster.bootstrap, await admin.create_token("gateway")) as (pid, port):
            await timed("all connect", lambda device: device.connect(port), devices)
            await timed("each subscribes, publishes and gets a message", Device.work, devices)
            await timed("the last one is disconnected after its token is revoked", revoke, devices[-1:])
            print(f"the gateway's peak memory: {peak_mib(pid)} MiB")
            for device in devices:
                device.close()


def main() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with LocalCluster(config={"security.required": True}) as cluster:
        asyncio.run(measure(cluster, int(sys.argv[1]) if sys.argv[1:] else 10_000))


if __name__ == "__main__":
    main()
