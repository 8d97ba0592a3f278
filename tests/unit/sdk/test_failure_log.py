"""Failures that the log only counts are reported, also if no further one comes."""

import asyncio

from millpond._runner import failures
from millpond._runner.failures import DescribedError, Failures
from tests.support.waiting import until

ERROR = DescribedError(("OSError", "shop.py", 7), "the traceback")


def fail(log: Failures, count: int) -> None:
    for number in range(count):
        log.log_remote_failure(f"jobs-0-{number}", 1, ERROR)


async def test_the_last_count_is_logged_after_a_while(caplog, monkeypatch):
    fail(log := Failures(), 4)
    monkeypatch.setattr(failures, "AGAIN_SECONDS", 0.0)
    await until(lambda: len(caplog.messages) == 2)
    log.log_counts()
    assert caplog.messages[1:] == ["3 more failures with OSError at shop.py:7"]


async def test_the_end_logs_what_threads_have_counted(caplog, monkeypatch):
    monkeypatch.setattr(failures, "AGAIN_SECONDS", 3600.0)
    log = Failures()
    await asyncio.gather(*(asyncio.to_thread(fail, log, 50) for _ in range(4)))
    log.log_counts()
    assert caplog.messages[1:] == ["199 more failures with OSError at shop.py:7"]
