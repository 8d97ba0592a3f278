"""Adds the common options to the commands that connect to a cluster, and runs their work with a client.

grpc is imported only when a command runs, so help and completion do not wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from millpond._platform import system
from millpond.cli import Terminated
from millpond.cli.hints import is_default_cluster, remember
from millpond.cli.output import FORMATS, FORMATS_HELP, object_text, say
from millpond.cli.similar import suggesting
from millpond.cli.terminal import harmless
from millpond.cli.values import Seconds
from millpond.wire.errors import InvalidConfig, MillpondError
from millpond.wire.text_files import text_of

if TYPE_CHECKING:
    from millpond.client import Client

T = TypeVar("T")

CLIENT_ID: Final = "millpond-cli"
TIMEOUT_SECONDS: Final = 15.0
"""The default timeout: long enough for a broker to start, and short enough for a person to wait."""
LONG_TIMEOUT_SECONDS: Final = 120.0
"""The timeout of each call in commands that ask brokers for much, or run at night on a busy machine."""
TIMEOUT_SECONDS_MAX: Final = 86_400.0


@dataclass(frozen=True, kw_only=True)
class CommonOptions:
    """The options of every command. `timeout` is None if it was not given."""

    bootstrap: str
    timeout: float | None
    output: str = "table"
    """One of `FORMATS`."""

    @property
    def as_objects(self) -> bool:
        """Whether the output format is JSON or YAML, and not a table."""
        return self.output != "table"

    def print_object(self, value: Mapping[str, object]) -> None:
        """Print one object on standard output in the requested format."""
        print(object_text(value, self.output), end="")


def common(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the common options to a command, as its first argument."""
    return common_with(f"How many seconds to wait for the cluster.  [default: {TIMEOUT_SECONDS:g}]")(function)


def common_with(timeout_help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Like `common`, for a command whose --timeout has a further meaning."""
    timeout_option = click.option(
        "--timeout",
        type=Seconds(0, TIMEOUT_SECONDS_MAX, min_open=True),
        metavar="SECONDS",
        help=timeout_help,
    )

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def command(*, bootstrap: str, output: str, timeout: float | None, **options: Any) -> Any:
            encryption = {name: options.pop(name) for name in ENCRYPTION}
            remember(bootstrap, options, encryption)
            with _options_in_environment(encryption):
                return function(CommonOptions(bootstrap=bootstrap, output=output, timeout=timeout), **options)

        for option in reversed((*_OPTIONS, timeout_option)):
            command = option(command)
        return command

    return decorate


def common_with_long_timeout(function: Callable[..., Any]) -> Callable[..., Any]:
    """Like `common`, for a slow command whose calls may take `LONG_TIMEOUT_SECONDS` by default."""
    each = f"[default: {TIMEOUT_SECONDS:g}, and then {LONG_TIMEOUT_SECONDS:g} for each answer]"
    return common_with(f"How many seconds to wait for the cluster.  {each}")(function)


ENCRYPTION: Final[Mapping[str, str]] = {
    "tls": "MILLPOND_TLS",
    "ca": "MILLPOND_CA",
    "certificate": "MILLPOND_CERTIFICATE",
    "certificate_key": "MILLPOND_KEY",
    "token_file": "MILLPOND_TOKEN_FILE",
}
"""The options that encrypt connections or say who calls, and the environment variables that the SDK reads
them from."""
TOKEN_BYTES_MAX: Final = 128 << 10
"""The most bytes that are read of a token file that is not a regular file, such as a pipe."""


@contextlib.contextmanager
def _options_in_environment(encryption: Mapping[str, str | bool | None]) -> Iterator[None]:
    """Set the TLS and token options as environment variables during the block, so that every client of the
    command uses them, also in child processes.
    """
    given = variables_of(encryption)
    before = {name: os.environ.get(name) for name in given}
    os.environ.update(given)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def variables_of(encryption: Mapping[str, str | bool | None]) -> dict[str, str]:
    """Return the environment variables that mean the same as the TLS and token options that were given."""
    given = {
        ENCRYPTION[name]: _variable_text(value) for name, value in encryption.items() if value is not None
    }
    if (token_file := encryption.get("token_file")) is not None:
        given |= _token_variables(Path(str(token_file)))
    return given


def _variable_text(value: str | bool) -> str:
    return str(int(value)) if isinstance(value, bool) else value


def _token_variables(path: Path) -> dict[str, str]:
    """Return the environment variables that give clients the token in a file.

    Clients read a regular file themselves, and again when it is renewed. A pipe can be read only once, so its
    token is passed in a variable. A token is never a command line argument, since other users can see those.
    """
    with path.open("rb") as file:
        if path.is_file():
            return {"MILLPOND_TOKEN": "", "MILLPOND_TOKEN_FILE": str(path.absolute())}
        token = text_of(file.read(TOKEN_BYTES_MAX), "replace").strip()
        return {"MILLPOND_TOKEN": token, "MILLPOND_TOKEN_FILE": ""}


def checked_bootstrap(_context: click.Context, _parameter: click.Parameter, value: str) -> str:
    """Check the addresses of brokers, as a callback of click."""
    from millpond._core.addresses import addresses_of  # noqa: PLC0415 - help needs none of it

    try:
        addresses_of(value)
    except InvalidConfig as error:
        raise click.BadParameter(error.reason) from None
    return value


_OPTIONS: Final = (
    click.option(
        "-b",
        "--bootstrap",
        metavar="HOST:PORT[,…]",
        envvar="MILLPOND_BOOTSTRAP",
        default="localhost:7070",
        show_default=True,
        callback=checked_bootstrap,
        help="Bootstrap broker addresses. Can also be set with the MILLPOND_BOOTSTRAP environment variable.",
    ),
    click.option(
        "--ca",
        metavar="FILE",
        help="Use TLS, and verify the brokers with this CA certificate.  [env: MILLPOND_CA]",
    ),
    click.option(
        "--tls/--no-tls",
        default=None,
        help="Use TLS with the system's CA certificates, or turn TLS off.  [env: MILLPOND_TLS]",
    ),
    click.option(
        "--certificate",
        metavar="FILE",
        help="Client certificate, if the brokers request one.  [env: MILLPOND_CERTIFICATE]",
    ),
    click.option(
        "--certificate-key",
        metavar="FILE",
        help="Private key, if not included in the certificate file.  [env: MILLPOND_KEY]",
    ),
    click.option(
        "--token-file",
        metavar="FILE",
        help="File containing your authentication token. Reloaded when it changes."
        "  [default: the token in MILLPOND_TOKEN, or the file in MILLPOND_TOKEN_FILE]",
    ),
    click.option(
        "-o",
        "--output",
        type=click.Choice(FORMATS),
        default="table",
        show_default=True,
        help=FORMATS_HELP,
    ),
)


def with_client(
    common: CommonOptions,
    work: Callable[[Client], Awaitable[T]],
    *,
    call_timeout_s: float = TIMEOUT_SECONDS,
    has_program: bool = False,
    reach: Callable[[float], contextlib.AbstractAsyncContextManager[Client]] | None = None,
) -> T:
    """Connect, do the work, close, and return the result.

    Ctrl-C cancels the work and raises KeyboardInterrupt; SIGTERM raises Terminated. Without --timeout, calls
    may take `call_timeout_s` once there is a connection.

    `has_program` means that the user's code runs in this process, and the caller sets up logging. `reach`, if
    given, is called with the timeout, and connects in place of the cluster that the options name.
    """
    if not has_program:
        warn_on_stderr()
    from millpond.client import connect  # noqa: PLC0415 - grpc takes a quarter of a second

    bootstrap = None if is_default_cluster() else common.bootstrap
    timeout = TIMEOUT_SECONDS if common.timeout is None else common.timeout
    is_terminated = False
    interrupts: list[int] = []

    async def connected() -> T:
        task = asyncio.current_task()
        assert task is not None, "it runs as one"

        def terminate() -> None:
            nonlocal is_terminated
            is_terminated = True
            task.cancel()

        # Only the main thread receives signals. A signal that the parent process ignored stays ignored.
        if threading.current_thread() is threading.main_thread() and _has_default_handler(system.TERMINATE):
            system.add_signal_handler(asyncio.get_running_loop(), system.TERMINATE, terminate)
        try:
            with _recording_interrupts(interrupts):
                async with (
                    reach(timeout) if reach else connect(bootstrap, client_id=CLIENT_ID, timeout=timeout)
                ) as client:
                    if common.timeout is None:
                        client.connection.timeout = call_timeout_s
                    async with suggesting(client):
                        return await work(client)
        except Exception:  # a failure while a signal ends the work is a result of the signal
            # `cancelling()` alone does not prove a signal: before Python 3.13, a task group in which a task
            # fails also leaves its caller in that state.
            if task.cancelling() and (is_terminated or interrupts):
                raise asyncio.CancelledError from None
            raise

    try:
        return _run_beside_program(connected) if has_program else asyncio.run(connected())
    except asyncio.CancelledError:
        if is_terminated:
            raise Terminated from None
        raise
    except ExceptionGroup as group:
        raise _root_cause(group) from None


def _run_beside_program(work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Like `asyncio.run`, but `sys.exit()` in a task of the user's program ends only that task."""
    from millpond._runner.job import is_from_signal  # noqa: PLC0415 - only one command needs it

    async def until_done() -> T:
        return await main

    with asyncio.Runner() as runner:
        main = asyncio.Task(work(), loop=runner.get_loop())
        while True:
            try:
                return runner.run(until_done())
            except SystemExit as error:
                if main.done() or is_from_signal(error):
                    raise


@contextlib.contextmanager
def _recording_interrupts(noted: list[int]) -> Iterator[None]:
    """Append each SIGINT to `noted` during the block, and then call the previous handler."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return

    def note(number: int, frame: FrameType | None) -> None:
        noted.append(number)
        handler(number, frame)

    signal.signal(signal.SIGINT, note)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is note:
            signal.signal(signal.SIGINT, handler)


def _has_default_handler(number: signal.Signals) -> bool:
    return signal.getsignal(number) is signal.SIG_DFL


def _root_cause(group: BaseExceptionGroup[Any]) -> BaseException:
    """Return the error to report from an exception group: the first of a known type, or else the first."""
    leaves: list[BaseException] = []
    waiting: list[BaseException] = [group]
    while waiting:
        error = waiting.pop(0)
        if isinstance(error, BaseExceptionGroup):
            waiting.extend(error.exceptions)
        else:
            leaves.append(error)
    known = (error for error in leaves if isinstance(error, MillpondError | OSError | click.ClickException))
    return next(known, leaves[0])


class _OneLineHandler(logging.Handler):
    """Prints warnings of the client and its libraries in one line."""

    def emit(self, record: logging.LogRecord) -> None:
        say("millpond: " + " ".join(record.getMessage().split()))


def warn_on_stderr() -> None:
    """Print warnings of the client on standard error, each in one line."""
    logger = logging.getLogger()
    if not any(isinstance(handler, _OneLineHandler) for handler in logger.handlers):
        logger.addHandler(_OneLineHandler(logging.WARNING))


def log_on_stderr(level: str) -> None:
    """Print log records from `level` on, each in one line. Libraries only add their warnings and errors."""
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.getLogger().addHandler(_OneLineHandler(number))
    for package in ("millpond", "millpond_gateway"):
        logging.getLogger(package).setLevel(number)


class _FallbackLogHandler(logging.Handler):
    """Prints the client's log records on standard error unless the root logger has a handler."""

    def emit(self, record: logging.LogRecord) -> None:
        if logging.getLogger().handlers:
            return
        line, _, rest = record.getMessage().partition("\n")  # a traceback of another process may follow
        trace = record.exc_info and logging.Formatter().formatException(record.exc_info)
        sys.stderr.write(
            harmless("".join(f"{part}\n" for part in (f"millpond: {line}", rest, trace) if part))
        )


class _HarmlessFormatter(logging.Formatter):
    """Wraps the formatter of the user's program. It keeps the format and colours, but escapes control
    characters in millpond's log records, which may quote a job's data.
    """

    def __init__(self, own: logging.Formatter | None) -> None:
        super().__init__()
        self._own = own or logging.Formatter()

    def format(self, record: logging.LogRecord) -> str:
        if record.name.partition(".")[0] == "millpond":
            trace = record.exc_info and harmless(record.exc_text or self.formatException(record.exc_info))
            text = {"msg": harmless(record.getMessage()), "args": None, "exc_info": None, "exc_text": trace}
            record = logging.makeLogRecord(vars(record) | text)  # other handlers get the original
        return self._own.format(record)


def guard_log_handlers() -> None:
    """Keep millpond's records from controlling a terminal through the handlers of the user's program."""
    for each in (*logging.getLogger("millpond").handlers, *logging.getLogger().handlers):
        is_terminal = getattr(getattr(each, "stream", None), "isatty", None)
        if is_terminal is not None and is_terminal():
            each.setFormatter(_HarmlessFormatter(each.formatter))


def log_beside_program(level: str | None, *, logs_jobs: bool) -> None:
    """Set up the client's logging after the user's program was imported, keeping the program's setup."""
    guard_log_handlers()
    logger = logging.getLogger("millpond")
    if not any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers):
        logger.addHandler(_FallbackLogHandler())
    if level is not None:
        logger.setLevel(level.upper())
        if logging.lastResort is not None and not logging.getLogger().handlers:
            logging.lastResort.setLevel(level.upper())  # a later `basicConfig` of the program still counts
            logging.getLogger().setLevel(level.upper())
    if logs_jobs:
        logging.getLogger("millpond.jobs").setLevel(logging.INFO)
