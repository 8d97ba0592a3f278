"""Starts `client.py` with the code of any version, and notes what it tells."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

from tests.support.history import ROOT, SOURCES
from tests.upgrade.account import Account

ROLES = ("write", "read", "group", "send-jobs", "work")
PROGRESS_RECORDS = 30
"""That each client writes between two steps."""
WAIT_SECONDS = 120.0


class Clients:
    """Clients in processes of their own."""

    def __init__(self, account: Account, bootstrap: str) -> None:
        self._account = account
        self._bootstrap = bootstrap
        self._running: dict[str, tuple[asyncio.subprocess.Process, asyncio.Task[None]]] = {}
        self._written: set[str] = set()
        self._changed = asyncio.Event()

    async def start(self, name: str, code: Path, *roles: str) -> None:
        """Start one with the code in a directory."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", ROOT / "tests/upgrade/client.py", name, *roles),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join(str(code / source) for source in SOURCES),
                "MILLPOND_BOOTSTRAP": self._bootstrap,
            },
        )
        self._running[name] = process, asyncio.create_task(self._listen(name, process))

    async def _listen(self, name: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            event = json.loads(line)
            if event == ["written"]:
                self._written.add(name)
            self._account.note(name, event)
            self._changed.set()
        if status := await process.wait():
            self._account.wrong.append(f"{name} ended with status {status}")
        self._written.add(name)
        self._changed.set()

    async def progress(self) -> None:
        """Until each that writes has written some more."""
        counts = self._account.sent_by
        wanted = {name: counts[name] + PROGRESS_RECORDS for name in self._running}
        await self._until(lambda: all(counts[name] >= count for name, count in wanted.items()))

    async def tell_all(self) -> None:
        """Let them take the next step: to stop writing, and then to end."""
        for process, _ in self._running.values():
            assert process.stdin is not None
            if process.returncode is None:
                process.stdin.write(b"\n")

    async def written(self) -> None:
        """Until all have stopped writing."""
        await self.tell_all()
        await self._until(lambda: self._written >= self._running.keys())

    async def arrived(self, readers: set[str]) -> None:
        """Until everything has reached whom it should, or for too long."""
        try:
            await self._until(lambda: not self._account.missing(readers))
        except TimeoutError:
            missing = self._account.missing(readers)
            self._account.wrong += [f"{count} have not reached {who}" for who, count in missing.items()]

    async def _until(self, is_so: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while not is_so():
                self._changed.clear()
                await self._changed.wait()

    async def end(self) -> None:
        """Let them end, or kill them."""
        await self.tell_all()
        listening = [task for _, task in self._running.values()]
        _, late = await asyncio.wait(listening, timeout=WAIT_SECONDS)
        for process, task in self._running.values():
            if task in late:
                process.kill()
        await asyncio.gather(*listening)
