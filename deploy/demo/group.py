"""A consumer group of processes (`read.py`), which can be killed, and evidence files of what it processes and
commits.
"""

from __future__ import annotations

import asyncio
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, Self

import millpond
from evidence import EvidenceFile
from millpond.admin.groups import GroupDescription
from millpond.wire.partitioner import partition_for
from read import GROUP

HERE: Final = Path(__file__).parent
PAUSE_SECONDS: Final = 0.1
"""Between two questions how far the group is."""


async def coordinator(client: millpond.Client) -> int:
    """The broker that coordinates the group: it leads one partition of an internal topic."""
    topics = await client.admin.list_topics(internal=True)
    (partitions,) = (topic.partitions for topic in topics if topic.name == "__groups")
    leader = partitions[partition_for(GROUP.encode(), len(partitions))].leader
    assert leader is not None, "asked while every partition has a leader"
    return leader


class Group:
    """Processes that share a topic, by name. For a `with` block, which kills those that are left.

    `processed` is what `read.py` writes down; `committed` has rows [partition, next offset], in the order in
    which they were seen.
    """

    def __init__(
        self, client: millpond.Client, bootstrap: str, topic: str, directory: Path, *, session_seconds: float
    ) -> None:
        self.processed = directory / "processed"
        self.committed = directory / "committed"
        self.offsets: dict[int, int] = {}
        """The committed offset of each partition, as of the last answer."""
        self._client = client
        self._bootstrap = bootstrap
        self._topic = topic
        self._session_seconds = session_seconds
        self._processes: dict[str, Process] = {}
        self._described: GroupDescription | None = None
        self._asked_at = 0.0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*map(self.kill, list(self._processes)))

    @property
    def names(self) -> list[str]:
        """The processes that run."""
        return list(self._processes)

    async def start(self, *names: str) -> None:
        """Start processes, which join the group."""
        for name in names:
            command = (self._bootstrap, self._topic, name, str(self.processed), str(self._session_seconds))
            self._processes[name] = await asyncio.create_subprocess_exec(
                sys.executable, str(HERE / "read.py"), *command, stdin=PIPE
            )

    async def kill(self, name: str) -> None:
        """SIGKILL to a process, unless it has ended."""
        process = self._processes.pop(name)
        if process.returncode is None:
            process.kill()
            await process.wait()

    async def leave(self, *names: str) -> None:
        """Let processes commit, leave the group and end. Raises RuntimeError if one fails."""
        leaving = {name: self._processes[name] for name in names}
        for process in leaving.values():
            assert process.stdin is not None, "a pipe was asked for"
            process.stdin.close()
        for name, process in leaving.items():
            await process.wait()
            self._check(name)
            del self._processes[name]

    def _check(self, name: str) -> None:
        if status := self._processes[name].returncode:
            raise RuntimeError(f"{name} exited with code {status}")

    async def watch(self) -> None:
        """Ask how far the group is, and write it down, until cancelled. Raises RuntimeError if a process
        fails.
        """
        with EvidenceFile(self.committed) as evidence:
            while True:
                asked_at = time.monotonic()
                try:
                    found = await self._client.admin.describe_group(GROUP)
                except millpond.errors.MillpondError:
                    pass  # before the first member joins, and while there is no coordinator
                else:
                    self.offsets.update({each.partition: each.committed or 0 for each in found.offsets})
                    evidence.write([list(each) for each in self.offsets.items()])
                    self._described, self._asked_at = found, asked_at
                for name in self._processes:
                    self._check(name)
                await asyncio.sleep(PAUSE_SECONDS)

    async def until(self, holds: Callable[[GroupDescription], bool]) -> None:
        """Wait until `watch` sees a group for which this holds, and that it has asked for after now."""
        now = time.monotonic()
        while self._described is None or self._asked_at < now or not holds(self._described):  # noqa: ASYNC110 - see above
            await asyncio.sleep(PAUSE_SECONDS)

    async def shared_by(self, names: Collection[str], partitions: int) -> None:
        """Wait until these processes, and no others, share so many partitions."""

        def holds(found: GroupDescription) -> bool:
            held = {member.client_id: len(member.partitions) for member in found.members}
            return set(held) == set(names) and all(held.values()) and sum(held.values()) == partitions

        await self.until(holds)

    def partitions_of(self, name: str) -> list[int]:
        """What a process read when the group was asked last."""
        members = self._described.members if self._described is not None else ()
        return [
            each.partition for member in members if member.client_id == name for each in member.partitions
        ]
