"""`manage.py millpond_work`: runs the jobs of the project."""

from __future__ import annotations

import asyncio
import logging
import threading
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.utils import autoreload

from millpond._runner.job import JOBS_LOG, is_asynchronous
from millpond.cli.supervising import supervised
from millpond.cli.worker_options import WORKER_OPTIONS
from millpond.django.project import discover
from millpond.tasks import App, FailedAttempt
from millpond.tasks._working.logs import LogOptions
from millpond.tasks.app import WorkerOptions
from millpond.tasks.worker import Worker, speaking
from millpond.wire.errors import MillpondError


def _parsed(parse: Callable[[str], object], text: str) -> object:
    try:
        return parse(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None


def _with_own_connections(hook: Callable[[FailedAttempt], Any]) -> Callable[[FailedAttempt], Any]:
    """Wrap a failure hook so that its database connections are closed after each call. If kept, they might
    break before the next failure.
    """

    def plain(failure: FailedAttempt) -> Any:
        try:
            return hook(failure)
        finally:
            connections.close_all()

    async def coroutine(failure: FailedAttempt) -> None:
        async with ThreadSensitiveContext():
            try:
                await hook(failure)
            finally:
                await sync_to_async(connections.close_all)()

    return wraps(hook)(coroutine if is_asynchronous(hook) else plain)


class Command(BaseCommand):
    """Its options are those of `app.running`."""

    help = "Run jobs for all installed apps and relay the outbox until SIGTERM or Ctrl-C."
    # `_run` runs the checks instead, where a mistake in the code does not end --reload.
    requires_system_checks = ()

    # Stays None under `call_command`, where the process belongs to the caller.
    _home: Path | None = None

    def run_from_argv(self, argv: list[str]) -> None:
        self._home = Path.cwd()
        super().run_from_argv(argv)

    def add_arguments(self, parser: ArgumentParser) -> None:
        for option in WORKER_OPTIONS:
            add = partial(parser.add_argument, option.flag, help=option.help)
            if option.parse is None:
                add(action="store_true")
            else:
                action = "extend" if option.name == "queues" else "store"
                add(
                    action=action,
                    type=partial(_parsed, option.parse),
                    metavar=option.form,
                    default=option.default,
                )
        parser.add_argument("--skip-checks", action="store_true", help="Skip Django's system checks.")

    def handle(self, *_args: Any, **options: Any) -> None:
        if options["log_jobs"] and self._home is None:
            JOBS_LOG.setLevel(logging.INFO)
            if not JOBS_LOG.hasHandlers():
                JOBS_LOG.addHandler(logging.StreamHandler())
        self._workers: list[Worker] = []
        self._has_ended = threading.Event()
        if not options["reload"]:
            self._run(options)
            return
        try:
            autoreload.run_with_reloader(self._run, options)
        finally:
            # Stop the workers here. Django would abandon their thread, and their jobs would count as lost.
            for worker in self._workers:
                worker.is_interrupted = True
                worker.stop()
            if self._workers:
                self._has_ended.wait()

    def _run(self, options: dict[str, Any]) -> None:
        apps = discover()
        if not options["skip_checks"]:
            self.check()
        connections.close_all()  # no job runs in this thread
        given = {name: options[name] for name in WorkerOptions.__annotations__ if options[name] is not None}
        try:
            self._workers = [app.running(**given) for app in apps]
            with (
                suppress(KeyboardInterrupt),
                self._speaking(options),
                supervised(self._workers, options["http"], self._home),
            ):
                asyncio.run(self._work(apps, options))
        except (MillpondError, OSError, ValueError) as error:
            raise CommandError(str(error)) from error
        finally:
            self._has_ended.set()

    def _speaking(self, options: dict[str, Any]) -> AbstractContextManager[None]:
        """Set up logging and list the tasks, unless the process belongs to a caller of `call_command`."""
        log_options = LogOptions(options["log_level"], options["log_format"])
        if self._home is not None:
            return speaking(self._workers, log_options, is_quiet=not options["verbosity"])
        if log_options != LogOptions():
            raise CommandError("under call_command, the caller sets up logging")
        return nullcontext()

    async def _work(self, apps: list[App], options: dict[str, Any]) -> None:
        workers = self._workers
        async with AsyncExitStack() as stack:
            for app in apps:
                stack.callback(setattr, app, "failure_hooks", app.failure_hooks)
                app.failure_hooks = [*map(_with_own_connections, app.failure_hooks)]
            for worker in workers:
                await stack.enter_async_context(worker)
            for app, worker in zip(apps, workers, strict=True):
                stack.callback(worker.stop)  # all stop at once, so their grace periods overlap
                if options["verbosity"] and options["log_format"] == "text":
                    self.stderr.write(f"Working on app {app.name}: {len(app.tasks)} tasks", str)
            await asyncio.gather(*(worker.wait() for worker in workers))
