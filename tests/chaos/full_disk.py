"""Callers fill small disks with jobs, and workers then finish them all, while nobody types a command:
`python -m tests.chaos.full_disk --brokers 3`. It mounts a tmpfs for each broker, which takes root.

Each job enqueues a second one while it runs, and some have an id, and so an owner (rule 73).
With `--fan-out`, a running job fills the disks, and so takes most of the reserve. Its jobs enqueue nothing.
With `--failing`, all jobs fail for good and so need twice their space, until their dead letters are purged.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path

from millpond.errors import MillpondError, StorageFull
from millpond.tasks import App, Fail
from millpond.testing import LocalCluster
from millpond_broker.storage.reserve import default_reserve_bytes
from tests.integration.tasks.conftest import working
from tests.support.moved_clocks import MovedClocks

JOB_BYTES = 50_000
QUIET_SECONDS = 30
EXPIRY = timedelta(hours=2)
"""A done job is remembered for an hour at least."""
EXPIRIES_MAX = 6
FREEING_SECONDS = 60
DIRECTORY = "FULL_DISK_DIRECTORY"


@contextmanager
def small_disk(path, size_mb):
    path.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


class Shop:
    """An app whose jobs are large."""

    def __init__(self, *, fans_out, fails, **where):
        self._fans_out, self._fails = fans_out, fails
        self.app = App("shop", timeout=3, **where)
        self.accepted, self.begun, self.done = set(), set(), set()
        self._numbers = count()

        @self.app.task(name="receipt", keep=1)
        def receipt(number: int) -> None:
            self.done.add(number)

        @self.app.task(name="order", keep=1, retries=[1] * 100)
        def order(number: int, text: str) -> None:
            self.done.add(number) if fans_out or fails else receipt.enqueue(number)
            self.begun.add(number)
            if fails:
                raise Fail("a bad deploy")

        self._order = order

    def fill(self):
        """Enqueue jobs until one is refused for lack of space, and return the error."""
        self.app._only_works = self._fans_out  # the jobs are then follow-ups, as those of a worker
        try:
            return self._fill()
        finally:
            self.app._only_works = False

    def _fill(self):
        while True:
            number = next(self._numbers)
            task = self._order.using(id=f"order-{number}") if number % 10 == 0 else self._order
            try:
                task.enqueue(number, os.urandom(JOB_BYTES // 2).hex())
            except MillpondError as error:
                if isinstance(error, StorageFull) or "no space left" in str(error):
                    return error
            else:
                self.accepted.add(number)

    def work_off(self, clocks):
        """Return when all accepted jobs are done, and how often results had to expire for that. They have
        to if a job that waits for a retry keeps the start of its log.
        """

        def left():
            return len(self.accepted - self.begun) + len(self.accepted - self.done)

        with working(self.app):
            for expiries in range(EXPIRIES_MAX):
                if falls_to_zero(left, QUIET_SECONDS):
                    return expiries
                self.app.session.call(purge_failed) if self._fails else clocks.sleep(EXPIRY)
        raise AssertionError(f"{len(self.accepted - self.done)} jobs are not done")


async def purge_failed(jobs):
    for lane in await jobs.port.lanes():
        await jobs.port.purge(lane)


def falls_to_zero(left, seconds):
    """Wait until a number is 0, or has not changed for this time."""
    last, since = None, time.monotonic()
    while now := left():
        if now != last:
            last, since = now, time.monotonic()
        if time.monotonic() - since > seconds:
            return False
        time.sleep(0.2)
    return True


def count_short(disks):
    """A broker frees space until it has twice its reserve."""
    return sum(it.free < 1.9 * default_reserve_bytes(it.total) for it in map(shutil.disk_usage, disks))


def run(directory, clocks, *, brokers, disk_mb, rounds, fan_out=False, failing=False):
    """`brokers` is 0 for an app's directory. Yields a line about each round."""
    with ExitStack() as stack:
        homes = [directory / f"broker-{number + 1}" / "data" for number in range(brokers)]
        disks = [stack.enter_context(small_disk(it, disk_mb)) for it in homes or [directory / "jobs"]]
        if brokers:
            shop = Shop(
                fans_out=fan_out,
                fails=failing,
                bootstrap=stack.enter_context(LocalCluster(brokers, data_dir=directory)).bootstrap,
            )
        else:
            shop = Shop(fans_out=fan_out, fails=failing, directory=disks[0] / "shop")
        stack.enter_context(closing(shop.app))
        with working(shop.app):  # so that its queue exists
            pass
        for _ in range(rounds):
            before = len(shop.accepted)
            refusal = shop.fill()
            expiries = shop.work_off(clocks)
            if failing:  # their statuses take as much as the backlog did, for 30 days
                yield f"{len(shop.accepted)} jobs have run, after {expiries} purges"
                return
            clocks.sleep(EXPIRY)
            assert falls_to_zero(lambda: count_short(disks), FREEING_SECONDS), "a disk stays short"
            yield f"{len(shop.accepted) - before} jobs done, {expiries} expiries; refusal: {refusal}"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.full_disk", description=__doc__)
    parser.add_argument("--brokers", type=int, default=1, help="0 for an app's directory")
    parser.add_argument("--disk-mb", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--fan-out", action="store_true", help="a running job fills the disks")
    parser.add_argument("--failing", action="store_true", help="all jobs fail; one round")
    options = vars(parser.parse_args())
    if (directory := os.environ.get(DIRECTORY)) is None:  # the clocks of a process move only from its start
        with tempfile.TemporaryDirectory() as directory:
            MovedClocks(Path(directory))
            path = os.pathsep.join(filter(None, [directory, os.environ.get("PYTHONPATH")]))
            variables = os.environ | {DIRECTORY: directory, "PYTHONPATH": path}
            command = [sys.executable, "-m", __spec__.name, *sys.argv[1:]]
            return subprocess.run(command, env=variables, check=False).returncode

    began = time.monotonic()
    for line in run(Path(directory), MovedClocks(Path(directory)), **options):
        print(f"at {time.monotonic() - began:.0f} s: {line}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
