"""The messages that the owner of a directory's jobs produces in one turn share a batch."""

from __future__ import annotations

import asyncio

import pytest

from millpond._jobs.backend_types import Outgoing
from millpond._jobs.owner.effects import Produce
from millpond.tasks.backends.directory import _OwnerHost
from millpond.wire.errors import MillpondError, Outcome
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


class Directory:
    """A port whose appends end when `may_end` is set, with `error` if there is one."""

    def __init__(self):
        self.host = _OwnerHost(self, None)
        self.batches = []
        self.may_end = asyncio.Event()
        self.error = None

    async def produce(self, messages):
        self.batches.append([message.key for message in messages])
        await self.may_end.wait()
        if self.error is not None:
            raise self.error

    def start(self, *keys):
        requests = [Produce(Outgoing("lane", key, b""), False, None, "") for key in keys]
        return [asyncio.create_task(self.host.produce(request)) for request in requests]


@pytest.mark.parametrize("fault", ["cancelled while gathering", "cancelled while appending", "foreign error"])
async def test_whatever_ends_the_first_caller_the_others_get_an_unknown_outcome(fault):
    directory = Directory()
    first, second = directory.start("a", "b")
    await (asyncio.sleep(0) if fault == "cancelled while gathering" else until(lambda: directory.batches))
    if fault == "foreign error":
        directory.error = OSError("too many open files")
    else:
        first.cancel()
    directory.may_end.set()
    await until(second.done)
    with pytest.raises((asyncio.CancelledError, OSError)):
        await first
    with pytest.raises(MillpondError) as raised:
        await second
    assert raised.value.outcome is Outcome.UNKNOWN

    directory.error = None
    await asyncio.gather(*directory.start("c", "d"))
    assert directory.batches[-1] == ["c", "d"]


async def test_a_later_caller_that_is_cancelled_disturbs_no_other():
    directory = Directory()
    first, second, third = directory.start("a", "b", "c")
    await until(lambda: directory.batches)
    second.cancel()
    directory.may_end.set()
    assert await asyncio.gather(first, third) == ["", ""]
