"""A yardstick: the same bytes through one gRPC stream, 256 KiB a message, into a file that is not synced."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import grpc

from bench import raw
from bench.compare.settings import Setting
from bench.compare.system import Client, Parts, Server, System

MESSAGE: Final = b"x" * (256 << 10)


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    del setting
    command = (sys.executable, raw.__file__, directory / "file")
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    return Server({"port": int(process.stdout.readline())}, grpc.__version__)


class Stream(Client):
    async def open(self, *, is_prompt: bool) -> None:
        del is_prompt
        self._channel = grpc.aio.insecure_channel(f"127.0.0.1:{self.address['port']}", options=raw.OPTIONS)

    async def close(self) -> None:
        await self._channel.close()

    async def create(self) -> None:
        """There are no topics."""

    async def send_many(self, parts: Parts) -> None:
        stream, owed = self._channel.stream_stream(raw.UPLOAD)(), 0

        async def read() -> None:
            while await stream.read() is not grpc.aio.EOF:
                pass

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            for part in parts:
                owed += len(part) * self.setting.size
                while owed > 0:
                    await stream.write(MESSAGE)
                    owed -= len(MESSAGE)
            await stream.done_writing()


SYSTEM = System(serve, Stream)
