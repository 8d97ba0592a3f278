"""The thread of synchronous clients and log handlers that are busy."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator

import pytest

from millpond._runtime import thread_logs
from millpond._runtime.thread_logs import KEPT_MAX, ThreadLogs

LOGGER = logging.getLogger("millpond")


class Kept(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


@pytest.fixture
def handler() -> Iterator[Kept]:
    handler = Kept()
    LOGGER.addHandler(handler)
    yield handler
    LOGGER.removeHandler(handler)


def test_a_busy_handler_gets_records_of_the_thread_later_and_in_their_order(handler: Kept) -> None:
    """The handler's lock is held while the thread logs, and released only after the logging calls return."""
    has_logged, free = threading.Event(), threading.Event()

    async def work() -> None:
        LOGGER.warning("one")
        LOGGER.warning("two")
        has_logged.set()
        while len(handler.messages) < 3:
            await asyncio.sleep(0)
            if free.is_set():
                LOGGER.warning("three")
                free.clear()

    def run() -> None:
        loop = asyncio.new_event_loop()
        logs = ThreadLogs(loop)
        logs.start()
        loop.run_until_complete(work())
        logs.stop()
        loop.close()

    thread = threading.Thread(target=run)
    handler.acquire()
    try:
        thread.start()
        assert has_logged.wait(30)
        assert handler.messages == []
        LOGGER.warning("of another thread")  # the lock's owner may log as ever
        assert handler.messages.pop() == "of another thread"
    finally:
        free.set()
        handler.release()
    thread.join(30)
    assert handler.messages == ["one", "two", "three"]


def test_a_handler_that_stays_busy_costs_a_bounded_number_of_records(handler: Kept) -> None:
    loop = asyncio.new_event_loop()
    logs = ThreadLogs(loop)
    logs.start()
    owns, release = threading.Event(), threading.Event()

    def hold() -> None:
        with handler.lock:  # type: ignore[union-attr]  # it has one
            owns.set()
            release.wait(30)

    holder = threading.Thread(target=hold)
    holder.start()
    assert owns.wait(30)
    for number in range(KEPT_MAX + 5):
        LOGGER.warning("%d", number)
    release.set()
    holder.join(30)
    logs.stop()
    loop.close()
    assert handler.messages == [str(number) for number in range(5, KEPT_MAX + 5)]
    assert not any(isinstance(each, thread_logs._InterceptingFilter) for each in LOGGER.filters)


def test_filters_of_the_program_still_count(handler: Kept) -> None:
    loop = asyncio.new_event_loop()
    logs = ThreadLogs(loop)
    logs.start()

    def without_secrets(record: logging.LogRecord) -> bool:
        return "secret" not in record.getMessage()

    LOGGER.addFilter(without_secrets)
    try:
        LOGGER.warning("a secret")
        LOGGER.warning("something else")
    finally:
        LOGGER.removeFilter(without_secrets)
        logs.stop()
        loop.close()
    assert handler.messages == ["something else"]
