"""Redis with its append-only file, with redis-py and hiredis. A cluster is one leader with replicas.

Readers get a record before the replicas have it. Awaited sends, and draining a queue, wait for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import redis

from bench.compare.processes import output, ports, program, running, until, until_listening
from bench.compare.settings import Setting
from bench.compare.system import TOGETHER, Client, Note, Parts, Server, Skipped, System

WAIT_MS: Final = 60_000
ASK_AGAIN_MS: Final = 1
BLOCK_MS: Final = 100


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    server, found = program("redis-server"), ports(setting.nodes)
    version = output(server, "--version").partition("v=")[2].split()[0]
    if setting.nodes > 1 and setting.sync and tuple(map(int, version.split(".")[:2])) < (7, 2):
        raise Skipped("redis-server is older than 7.2, and cannot say what its replicas have synced")
    for node, port in enumerate(found):
        place = directory / str(node)
        place.mkdir()
        command = [server, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(place), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always" if setting.sync else "everysec"]
        command += ["--replicaof", f"127.0.0.1 {found[0]}"] if node else ["--repl-diskless-sync-delay", "0"]
        stack.enter_context(running(command, place / "log"))
    until_listening(found)
    until(lambda: _check_replicas(found[0], setting.nodes - 1), Exception)
    return Server({"port": found[0]}, version)


def _check_replicas(port: int, count: int) -> None:
    with redis.Redis("127.0.0.1", port) as client:
        state = client.info("replication")
    assert all(state[f"slave{number}"]["state"] == "online" for number in range(count)), state


class Redis(Client):
    async def open(self, *, is_prompt: bool) -> None:
        del is_prompt
        self._client = redis.Redis("127.0.0.1", self.address["port"])
        self._offering: redis.Connection | None = None
        self._offered = 0

    async def close(self) -> None:
        for _ in range(self._offered):
            self._offering.read_response()
        self._client.close()

    def _settle(self) -> None:
        """Wait until a majority has everything."""
        if self.setting.nodes > 1 and self.setting.sync:
            # A replica that is asked before it has synced says nothing more for up to a second.
            while min(self._client.waitaof(1, 1, ASK_AGAIN_MS)) < 1:
                pass
        elif self.setting.nodes > 1:
            self._client.wait(1, WAIT_MS)

    async def create(self) -> None:
        self._client.xgroup_create(self.topic, "workers", id="0", mkstream=True)

    async def send(self, value: bytes) -> None:
        self._client.xadd(self.topic, {"value": value})
        self._settle()

    async def offer(self, value: bytes) -> None:
        if self._offering is None:
            self._offering = redis.Connection(host="127.0.0.1", port=self.address["port"])
        self._offering.send_command("XADD", self.topic, "*", "value", value)
        self._offered += 1

    async def send_each(self, parts: Parts) -> None:
        for part in parts:
            pipeline = self._client.pipeline(transaction=False)
            for value in part:
                pipeline.xadd(self.topic, {"value": value})
            pipeline.execute()
            self._settle()

    async def read(self) -> AsyncIterator[list[bytes]]:
        last = b"0"
        while True:
            found = _entries(self._client.xread({self.topic: last}, count=TOGETHER, block=BLOCK_MS))
            last = found[-1][0] if found else last
            yield [fields[b"value"] for _, fields in found]

    async def join(self, group: str) -> None:
        self._group = group
        try:
            self._client.xgroup_create(self.topic, group, id="0")
        except redis.ResponseError as error:
            if "BUSYGROUP" not in str(error):  # another member was first
                raise

    def _take(self, group: str, *, noack: bool = False) -> list[Any]:
        streams = {self.topic: ">"}
        return _entries(self._client.xreadgroup(group, "member", streams, TOGETHER, BLOCK_MS, noack))

    async def read_share(self) -> AsyncIterator[list[bytes]]:
        while True:
            yield [fields[b"value"] for _, fields in self._take(self._group, noack=True)]

    async def drain(self, count: int) -> None:
        while count > 0:
            pipeline = self._client.pipeline(transaction=False)
            for number, _ in self._take("workers"):
                pipeline.xack(self.topic, "workers", number)
                count -= 1
            pipeline.execute()
        self._settle()

    async def follow(self, note: Note) -> None:
        async for found in self.read():
            for value in found:
                note(value)
            await asyncio.sleep(0)

    async def handle(self, note: Note) -> None:
        while True:
            for number, fields in self._take("workers"):
                note(fields[b"value"])
                self._client.xack(self.topic, "workers", number)
            await asyncio.sleep(0)


def _entries(answer: Any) -> list[Any]:
    return answer[0][1] if answer else []


SYSTEM = System(serve, Redis)
