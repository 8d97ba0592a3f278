"""The process that judges schemas may hang or die: only the question fails."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from millpond.wire.errors import BrokerNotReady, InvalidSchema
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.pool import CheckerPool
from millpond_broker.schemas.checker.process import ProcessChecker

ANSWERS = """
import json, os, signal, sys, time
for line in sys.stdin:
    text = json.loads(line)["schema"][1]
    if text == "slow":
        time.sleep(0.3)
    if text == "hang":
        time.sleep(60)
    if text == "work":  # as the process does to itself after too much of that
        os.kill(os.getpid(), signal.SIGPROF)
    if text.startswith("/") and not os.path.exists(text):
        open(text, "x").close()
        sys.exit(1)
    if text == "die":
        sys.exit(1)
    print(json.dumps({"type": "Stored", "text": text, "descriptor": ""}), flush=True)
"""


async def test_what_ends_the_process_once_is_no_fault_of_the_question(tmp_path: Path) -> None:
    checking = ProcessChecker((sys.executable, "-S", "-c", ANSWERS), seconds_max=5)
    try:
        text = str(tmp_path / "ended")
        assert await checking.read(ResolvedSchema("JSON", text), normalize=False) == Stored(text, "")
    finally:
        await checking.close()


async def test_a_caller_who_gives_up_takes_nothing_from_others() -> None:
    checking = ProcessChecker((sys.executable, "-S", "-c", ANSWERS), seconds_max=5)
    try:
        await checking.read(ResolvedSchema("JSON", "first"), normalize=False)
        process = checking._process
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await checking.read(ResolvedSchema("JSON", "slow"), normalize=False)
        assert await checking.read(ResolvedSchema("JSON", "next"), normalize=False) == Stored("next", "")
        assert checking._process is process
    finally:
        await checking.close()


async def test_a_topic_occupies_one_process_and_others_get_another():
    pool = CheckerPool(ProcessChecker, grow_after_s=0)

    async def checked_out(topic_id):
        async with pool.check_out(topic_id) as checker:
            return checker

    first = await checked_out(b"slow")
    assert await checked_out(b"other") is first
    async with asyncio.TaskGroup() as tasks, pool.check_out(b"slow"):
        queued = [tasks.create_task(checked_out(b"slow")) for _ in range(10)]
        assert await tasks.create_task(checked_out(b"other")) is not first
        assert not any(task.done() for task in queued)
    assert {task.result() for task in queued} == {first}
    await pool.close()


async def test_the_next_question_gets_a_new_process() -> None:
    checking = ProcessChecker((sys.executable, "-S", "-c", ANSWERS), seconds_max=5)
    try:
        for text, reason in (("hang", "not checked within"), ("work", "takes too long"), ("die", "memory")):
            assert await checking.read(ResolvedSchema("JSON", "good"), normalize=False) == Stored("good", "")
            checking._seconds_max = 0.2 if text == "hang" else 5
            with pytest.raises((InvalidSchema, BrokerNotReady), match=reason):
                await checking.read(ResolvedSchema("JSON", text), normalize=False)
            checking._seconds_max = 5
    finally:
        await checking.close()
    with pytest.raises(BrokerNotReady):  # none is started any more
        await checking.read(ResolvedSchema("JSON", "good"), normalize=False)
