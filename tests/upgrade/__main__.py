"""A rolling upgrade under load, with an account of every record: `make upgrade FROM=commit`.

Three brokers of an earlier commit get today's code one by one, after two of them have gone there and back.
Clients of both versions write and read meanwhile. If the earlier one has consumer groups and work queues,
they share those, too; otherwise today's client begins with them once all brokers can. The run is clean if
everything that was acknowledged is there once, in order, and has reached whom it should.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import millpond
from millpond.client import Client
from millpond.errors import InvalidConfig
from tests.support.cluster import healed
from tests.support.history import EARLIER_VERSION, RELEASED, ROOT, SOURCES, NoHistory, extract_source
from tests.support.results import print_result
from tests.upgrade.account import Account
from tests.upgrade.client import PARTITIONS
from tests.upgrade.cluster import UpgradedCluster

SHARED = ("write", "read")
LATER = ("group", "send-jobs", "work")
"""What clients of the first version cannot do yet."""
PROGRESS_RECORDS = 30
"""That each client writes between two steps."""
WAIT_SECONDS = 120.0
NEW_SETTING = {"catch_up_rate": "1000000000"}
"""Brokers take it once all of them have today's version."""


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

    async def arrived(self, readers: set[str], *, group: bool, jobs: bool) -> None:
        """Until everything has reached whom it should, or for too long."""
        try:
            await self._until(lambda: not self._account.missing(readers, group=group, jobs=jobs))
        except TimeoutError:
            missing = self._account.missing(readers, group=group, jobs=jobs)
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


async def is_new(client: Client) -> None:
    """Until the brokers take what only today's version has."""
    async with asyncio.timeout(WAIT_SECONDS):
        while True:
            try:
                await client.admin.alter_topic("records", config=NEW_SETTING)
            except InvalidConfig:
                await asyncio.sleep(0.2)
            else:
                return


async def upgrade(code: Path) -> Account:
    """Do it all."""
    began = time.monotonic()

    def say(what: str) -> None:
        print(f"{time.monotonic() - began:6.1f} s  {what}", flush=True)

    account = Account()
    both = SHARED + (LATER if (code / "client/src/millpond/worker.py").exists() else ())
    async with UpgradedCluster(code) as cluster, cluster.client(timeout=60.0) as client:
        for topic in ("records", "jobs"):
            await client.admin.create_topic(topic, partitions=PARTITIONS)
        clients = Clients(account, cluster.bootstrap)
        try:
            await clients.start("the old client", code, *both)
            await clients.start("the new client", ROOT, *both)
            await clients.progress()
            say(f"three brokers are of the old version; clients of both {', '.join(both)}")

            async def step(broker: int, *, back: bool = False) -> None:
                await (cluster.go_back if back else cluster.upgrade)(broker)
                await healed(client, elect=False)
                await clients.progress()
                shown = {each.id: each.version for each in await client.admin.brokers()}[broker + 1]
                if shown != (EARLIER_VERSION if back else millpond.__version__):
                    account.wrong.append(f"broker {broker + 1} is listed with version {shown}")
                say(f"broker {broker + 1} {'went back' if back else 'was upgraded'}, and all went on")

            await step(0)
            await step(1)
            await step(1, back=True)
            await step(0, back=True)
            for broker in range(3):
                await step(broker)
            await is_new(client)
            say("the brokers have agreed on what only the new version can do")
            if both == SHARED:
                await clients.start("the new client, later", ROOT, *LATER)
            await clients.progress()
            await clients.written()
            await clients.arrived({"the old client", "the new client"}, group=True, jobs=True)
            await account.audit(client)
            say("everything was compared")
        finally:
            await clients.end()
    return account


def main() -> int:
    """0: clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade", description=__doc__)
    parser.add_argument("--commit", default=RELEASED[0], help="of the earlier version")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        try:
            extract_source(options.commit, Path(directory))
        except NoHistory as missing:
            if options.commit not in RELEASED:
                parser.error(str(missing))
            print_result(f"upgrade FROM={options.commit} SKIPPED: it {missing}")
            return 0
        account = asyncio.run(upgrade(Path(directory)))
    print("\n".join(("", *account.lines())))
    for each in account.wrong:
        print("WRONG:", each)
    outcome = f"FAILED ({len(account.wrong)})" if account.wrong else "clean"
    told = (
        f"upgrade FROM={options.commit} {outcome}: {len(account.sent['records'])} records and"
        f" {len(account.sent['jobs'])} jobs acknowledged, {account.longest_wait_s:.2f} s at most for one"
    )
    print_result(told)
    return int(bool(account.wrong))


if __name__ == "__main__":
    sys.exit(main())
