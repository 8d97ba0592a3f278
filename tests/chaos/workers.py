"""The client processes of a chaos run, seen from the run: started, listened to, killed and ended."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Final

from millpond.cli.history.operations import Crash
from tests.chaos.containers import ChaosError
from tests.chaos.judge import write_history

GATEWAY_OFFSET: Final = 5
PARTITIONS: Final = 6
MIN_INSYNC: Final = 2
RECORD_CLIENTS: Final = {
    "producer-1": "write",
    "producer-2": "write",
    "consumer-1": "follow",
    "consumer-2": "reread",
}
JOB_CLIENTS: Final = {
    "http-sender": "order",
    "worker-1": "work",
    "worker-2": "work",
    "member-1": "member",
    "member-2": "member",
}
CRASHED: Final = {"write": "producer", "work": "worker", "member": "member"}
"""Roles whose processes are killed, and the names of those processes."""
SETTLED_SECONDS_MAX: Final = 120.0
"""For writers to learn what became of all they sent, and for the fresh reader."""


class Workers:
    """The client processes, and what they last told."""

    def __init__(self, bootstrap: str, topic: str, directory: Path, options: argparse.Namespace) -> None:
        self._bootstrap = bootstrap
        self._topic = topic
        self._gateway = "" if options.running else f"127.0.0.1:{options.port + GATEWAY_OFFSET}"
        self._directory = directory
        self._options = options
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._roles: dict[str, str] = {}
        self._counts: dict[str, dict[str, int]] = {}
        self._listening: list[asyncio.Task[None]] = []

    def total(self, what: str) -> int:
        """Of all of them."""
        return sum(counts.get(what, 0) for counts in self._counts.values())

    def unacknowledged(self) -> list[str]:
        """Return the senders that still wait for their first acknowledgement."""
        counters = {"write": "acknowledged", "order": "jobs"}
        return [
            name
            for name, role in self._roles.items()
            if role in counters and not self._counts.get(name, {}).get(counters[role])
        ]

    async def start(self, name: str, role: str) -> None:
        """One more."""
        command = ["-m", "tests.chaos.worker", role, "--name", name, "--topic", self._topic]
        command += ["--partitions", str(PARTITIONS), "--bootstrap", self._bootstrap]
        command += ["--seed", str(self._options.seed), "--acks", self._options.acks]
        command += ["--history", str(self._directory / f"{name}.jsonl"), "--gateway", self._gateway]
        with (self._directory / f"{name}.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the run, which then stops its clients
            )
        self._processes[name], self._roles[name] = process, role
        self._listening.append(asyncio.create_task(self._listen(name, process), name=name))

    async def _listen(self, name: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None, "it is a pipe"
        async for line in process.stdout:
            told = json.loads(line)
            self._counts[name] = {what: count for what, count in told.items() if what != "name"}

    def ended(self) -> list[str]:
        """Those that are not there any more, though nobody ended them."""
        return [name for name, process in self._processes.items() if process.returncode is not None]

    async def crash(self, role: str, successor: str) -> str:
        """SIGKILL to the oldest process of this role, with records under way; another takes its place."""
        name = next(name for name, its in self._roles.items() if its == role and name in self._processes)
        if self._processes[name].returncode is not None:
            raise ChaosError(f"client {name} exited unexpectedly: see {name}.log")
        process = self._processes.pop(name)
        process.kill()
        await process.wait()
        crashed = Crash(time=time.monotonic(), process=name)
        write_history([crashed], self._directory / f"{name}-crashed.jsonl")
        event = json.dumps([crashed.time, name, "crashed", name])
        (self._directory / f"{name}-crashed.jobs").write_text(f"{event}\n")
        await self.start(successor, role)
        return name

    async def stop(self, role: str | None = None) -> list[str]:
        """SIGTERM to all, or to those of one role, and wait; what went wrong with them."""
        names = [name for name in self._processes if role in (None, self._roles[name])]
        for name in names:
            if self._processes[name].returncode is None:
                self._processes[name].terminate()
        return await self.wait(*names)

    async def wait(self, *names: str) -> list[str]:
        """Until these have ended; what went wrong with them."""
        wrong = []
        for name in names:
            process = self._processes[name]
            try:
                async with asyncio.timeout(SETTLED_SECONDS_MAX):
                    status = await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()
                wrong.append(f"client {name} did not stop within {SETTLED_SECONDS_MAX:.0f} s")
            else:
                if status:
                    wrong.append(f"client {name} exited with status {status}: see {name}.log")
            del self._processes[name]
        return wrong

    async def close(self) -> None:
        """Whoever is left is killed."""
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
            await process.wait()
        await asyncio.gather(*self._listening, return_exceptions=True)
