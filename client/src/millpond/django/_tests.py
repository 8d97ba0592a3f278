"""Keeps jobs in memory during Django's tests, as Django does with mail. `App.session` is the caller."""

from __future__ import annotations

import os
from functools import cache
from typing import TYPE_CHECKING, Any

from millpond.django.settings import tests_in_memory
from millpond.tasks import App, session
from millpond.tasks._databases import is_in_django_tests
from millpond.testing._addresses import is_of_tests

if TYPE_CHECKING:
    from millpond.testing.tasks import TasksInMemory


def watch_tests() -> None:
    """Give all apps their sessions in memory whenever Django's test environment is set up."""
    session.of_adapter = _session_of


def _session_of(app: App) -> session.AppSession | None:
    """Return None outside tests, or if the tests have given the app a backend of their own."""
    if not (is_in_django_tests() and tests_in_memory()):
        return None
    address = app.connect_options.get("bootstrap") or os.getenv("MILLPOND_BOOTSTRAP")
    if app.directory is None and is_of_tests(address):
        return None
    return _memory()._session_of(app)  # noqa: SLF001 - for adapters


@cache
def _memory() -> TasksInMemory:
    from millpond.testing.tasks import TasksInMemory  # noqa: PLC0415 - only tests need it

    _forget_after_each_test()
    return TasksInMemory()


def forget_jobs() -> None:
    """After a test: drop its jobs, and end its lifespans."""
    if _memory.cache_info().currsize:
        try:
            _memory().__exit__(None, None, None)
        finally:
            _memory.cache_clear()


@cache
def _forget_after_each_test() -> None:
    from django.test import SimpleTestCase  # noqa: PLC0415 - only tests need it

    clean_up = SimpleTestCase.doCleanups

    def clean_up_and_forget(case: SimpleTestCase) -> Any:
        try:
            return clean_up(case)
        finally:
            forget_jobs()

    SimpleTestCase.doCleanups = clean_up_and_forget  # type: ignore[method-assign,assignment] # Django has no signal
