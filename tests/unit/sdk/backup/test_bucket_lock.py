"""The lock of a bucket, in simulated time."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Coroutine
from typing import Any

import pytest

from millpond.backup.bucket_lock import LEASE_SECONDS, POLL_SECONDS, RENEW_SECONDS, BucketLock
from millpond.errors import DirectoryInUse
from tests.sim.loop import SimLoop, simulated


class Link:
    """One backup's way to a bucket, whose versions are the contents, as with S3."""

    where = "s3://bucket"

    def __init__(self, objects: dict[str, bytes]) -> None:
        self.objects = objects
        self.is_cut = False
        self.repeats = False
        """Whether each write is sent twice, as after a lost answer."""

    async def read_version(self, name: str) -> tuple[bytes, Any]:
        await self._travel()
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name], self.objects[name]

    async def write_if(self, name: str, data: bytes, version: Any) -> Any:
        await self._travel()
        if self.objects.get(name) != version:
            return None
        self.objects[name] = data
        is_repeated, self.repeats = self.repeats, False
        return None if is_repeated else data

    async def _travel(self) -> None:
        await asyncio.sleep(0.01)
        if self.is_cut:
            raise OSError(errno.EIO, "away")


def run(story: Coroutine[Any, Any, None]) -> None:
    with simulated(SimLoop()) as loop:
        loop.run_for(story, 3600)


def now() -> float:
    return asyncio.get_running_loop().time()


def test_a_long_backup_keeps_others_out_and_lets_the_next_in_at_once() -> None:
    async def story() -> None:
        objects: dict[str, bytes] = {}
        async with BucketLock(Link(objects)).held():
            await asyncio.sleep(10 * LEASE_SECONDS)
            began = now()
            with pytest.raises(DirectoryInUse, match=r"another backup \(process \d+ on "):
                async with BucketLock(Link(objects)).held():
                    pass
            assert now() - began < RENEW_SECONDS + 2 * POLL_SECONDS
        began = now()
        async with BucketLock(Link(objects)).held():
            assert now() - began < POLL_SECONDS

    run(story())


def test_a_silent_holder_is_replaced_after_a_lease_and_changes_nothing_more() -> None:
    async def story() -> None:
        objects: dict[str, bytes] = {}
        link = Link(objects)
        silent, second = BucketLock(link), BucketLock(Link(objects))
        holding = silent.held()
        await holding.__aenter__()
        link.is_cut, began = True, now()
        async with second.held():
            assert LEASE_SECONDS <= now() - began < LEASE_SECONDS + 2 * POLL_SECONDS
            link.is_cut = False
            with pytest.raises(DirectoryInUse):
                await silent.check()
            await holding.__aexit__(None, None, None)
            assert objects["lock"].startswith(b"held")
            await asyncio.sleep(LEASE_SECONDS)
            await second.check()

    run(story())


@pytest.mark.parametrize("objects", [{}, {"lock": b"free 1"}, {"lock": b"held by one that was killed"}])
def test_of_backups_that_begin_together_one_gets_the_lock(objects: dict[str, bytes]) -> None:
    async def back_up() -> None:
        async with BucketLock(Link(objects)).held():
            await asyncio.sleep(2 * LEASE_SECONDS)

    async def story() -> None:
        ends = await asyncio.gather(*(back_up() for _ in range(3)), return_exceptions=True)
        assert sorted(type(end).__name__ for end in ends) == ["DirectoryInUse", "DirectoryInUse", "NoneType"]

    run(story())


def test_a_holder_outlasts_a_lost_answer_and_a_store_that_was_away() -> None:
    async def story() -> None:
        link = Link({})
        link.repeats, lock = True, BucketLock(link)
        async with lock.held():
            link.is_cut = True
            await asyncio.sleep(3 * LEASE_SECONDS)
            link.is_cut = False
            await lock.check()
        assert link.objects["lock"].startswith(b"free")

    run(story())


@pytest.mark.parametrize("is_honest", [True, False])
def test_a_store_without_conditional_writes_is_used_with_a_warning(
    is_honest: bool, caplog: pytest.LogCaptureFixture
) -> None:
    class Unconditional(Link):
        async def write_if(self, name: str, data: bytes, version: Any) -> Any:
            if is_honest:
                raise NotImplementedError
            return await super().write_if(name, data, self.objects.get(name))

    async def story() -> None:
        lock = BucketLock(Unconditional({}))
        async with lock.held():
            await asyncio.sleep(LEASE_SECONDS)
            await lock.check()

    run(story())
    assert "has no conditional writes" in caplog.text
