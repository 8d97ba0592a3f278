"""`millpond work` runs a function for each message of a topic."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.app import Command
from millpond.cli.importing import import_named
from millpond.cli.liveness import answering
from millpond.cli.output import say
from millpond.cli.session import CommonOptions, common, log_beside_program, with_client
from millpond.cli.terminal import lift_guard
from millpond.cli.values import Seconds, retries_of, worker_options

if TYPE_CHECKING:
    from millpond import Client

_BUILT_IN_TYPES: Final = {kind.__name__: kind for kind in (str, bytes, int, float, bool, dict, list)}


@click.command("work", cls=Command)
@click.argument("topics", nargs=-1, required=True)
@click.argument("function", metavar="MODULE:FUNCTION")
@click.option(
    "--group", required=True, metavar="GROUP", help="Share messages with all workers in this group."
)
@worker_options(
    without=("queues", "burst", "reload", "log_format"),
    log_level="Log level (debug, info, warning or error) for millpond, and for your program unless it"
    " configures logging.  [default: warning]",
    concurrency="Number of messages to process concurrently.  [default: 1]",
    processes="Run the function in N processes, each with the given concurrency. Processes are killed at the"
    " time limit and replaced if they die.  [default: in this process]",
)
@click.option(
    "--retries",
    callback=retries_of,
    metavar="SECONDS,…",
    help="Delays between attempts, such as 5,1m,1h; 3x means three retries with the default delays, and"
    " 0 disables retries. After the last attempt, the message is dead-lettered."
    "  [default: half a day in total]",
)
@click.option(
    "--on-start", metavar="MODULE:FUNCTION", help="Function to call in each process before its first message."
)
@click.option(
    "--around",
    metavar="MODULE:FUNCTION",
    help="Function that receives each message and returns a context manager to wrap the handler.",
)
@click.option(
    "--fair",
    metavar="key|header:NAME",
    help="Share workers fairly across keys or header values.",
)
@click.option(
    "--order",
    type=click.Choice(("none", "key", "strict")),
    default="none",
    show_default=True,
    help="Process messages in order per key (key) or per partition (strict).",
)
@click.option(
    "--priorities",
    callback=lambda _context, _parameter, text: None if text is None else text.split(","),
    metavar="PRIORITY,…",
    help="Process only messages with these priorities, such as critical,high.  [default: all, by weight]",
)
@click.option(
    "--time-limit",
    type=Seconds(min=0, min_open=True),
    default=3600.0,
    show_default=True,
    metavar="SECONDS",
    help="Fail an attempt that takes longer than this.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=0, min_open=True),
    metavar="N",
    help="Group-wide rate limit, in messages per second.",
)
@click.option("--json", "is_json", is_flag=True, help="Decode values as JSON into message.value.")
@click.option(
    "--type",
    "value_type",
    metavar="TYPE",
    help="Decode values as this type: a built-in such as str or dict, or MODULE:NAME for a class or an"
    " alias such as `Event = Paid | Shipped`. Values that do not match are dead-lettered.",
)
@click.option("--key-type", metavar="TYPE", help="Decode keys as this type; see --type.")
@click.option(
    "--follow/--no-follow",
    default=True,
    help="With --no-follow, exit once all current messages are done or awaiting a retry.",
)
@common
def command(
    common: CommonOptions,
    topics: tuple[str, ...],
    function: str,
    *,
    group: str,
    retries: int | list[float] | None,
    processes: int | None,
    max_jobs: int | None,
    max_memory: int | None,
    grace: float,
    on_start: str | None,
    around: str | None,
    log_level: str | None,
    log_jobs: bool,
    http: tuple[str, int] | None,
    is_json: bool,
    value_type: str | None,
    key_type: str | None,
    follow: bool,
    **options: Any,
) -> int:
    """Call a Python function for each message in TOPIC.

    A message is done when the function returns, and is retried if it raises an exception. The module search
    path includes the current directory. The function may be `async`; otherwise it runs in a thread. It
    receives a message with value, key, headers, topic and attempt. Its return value is used only as the reply
    to a request.

    On Ctrl-C or SIGTERM, the worker finishes its current messages and exits.

    The command fails if the cluster is unreachable at startup, but waits out later outages. For worker
    options that have no flag, such as `start`, use the Python API.

    Examples:
      millpond work emails mailer:send --group mailer --concurrency 20
      millpond work images thumbnails:make --group thumbnails --retries 10,60 --processes 4
      millpond work orders billing:add --group billing --json --order key
      millpond work orders billing:add --group billing --type shop:Order --key-type str
    """
    if is_json and value_type is not None:
        raise click.UsageError("use either --json or --type")
    named = [None if each is None else _import_function(each) for each in (function, on_start, around)]
    log_beside_program(log_level, logs_jobs=log_jobs)
    _check_handler_usage(named[0])
    running: dict[str, Any] = {"on_start": named[1], "around": named[2], "log_jobs": log_jobs}
    handler: Any = named[0]
    options["concurrency"] = (options["concurrency"] or 1) * (processes or 1)
    if processes or max_jobs or max_memory:
        handler = _FunctionByName(function)
        running |= {
            "run_in": "process",
            "processes": processes or 1,
            "max_jobs": max_jobs,
            "max_memory": max_memory,
            "on_start": _ProcessInitializer(on_start, log_level, log_jobs),
            "around": around and _FunctionByName(around),
        }
    options |= {"retries": retries, "stop": None if follow else "end"}
    if is_json:
        options["value_deserializer"] = json.loads
    if value_type is not None:
        options["value_deserializer"] = _import_type(value_type, "--type")
    if key_type is not None:
        options["key_deserializer"] = _import_type(key_type, "--key-type")

    async def work(client: Client) -> None:
        async with client.worker(*topics, group=group, **options) as worker:
            say(f"working on {', '.join(topics)} as group {group}; Ctrl-C ends it")
            with (
                answering(*http, worker.troubles, lambda: client.stats().prometheus())
                if http
                else nullcontext()
            ):
                await worker.run(handler, grace, **running)

    with_client(common, work, has_program=True)
    return 0


def _check_handler_usage(handler: Any) -> None:
    from millpond._runner.job import check_handler  # noqa: PLC0415 - --help does not need it

    try:
        check_handler(handler)
    except TypeError as error:
        raise click.UsageError(str(error)) from None


class _FunctionByName:
    """A function given as MODULE:FUNCTION. Unpickling imports it, so that pool processes can call even a
    function that cannot be pickled.
    """

    def __init__(self, text: str) -> None:
        self.text = text

    def __call__(self, *given: Any) -> Any:
        return _import_function(self.text)(*given)

    def __reduce__(self) -> tuple[Callable[[str], Any], tuple[str]]:
        return _import_function, (self.text,)


@dataclass(frozen=True)
class _ProcessInitializer:
    """Runs first in each pool process: sets up logging and calls the `--on-start` function."""

    on_start: str | None
    log_level: str | None
    logs_jobs: bool

    def __call__(self) -> Any:
        hook = None if self.on_start is None else _import_function(self.on_start)
        log_beside_program(self.log_level, logs_jobs=self.logs_jobs)
        return None if hook is None else hook()


def _import_type(text: str, flag: str) -> Any:
    from millpond._serde.serdes import decode_with  # noqa: PLC0415 - --help does not need it

    if text in _BUILT_IN_TYPES:
        return _BUILT_IN_TYPES[text]
    module, _, name = text.partition(":")
    if not (module and name):
        raise click.UsageError(f"{flag} takes {', '.join(_BUILT_IN_TYPES)} or MODULE:NAME, not {text!r}")
    found = import_named(module, name)
    try:
        decode_with(found, flag)
    except (TypeError, NameError) as error:
        raise click.UsageError(f"{text} cannot be used as a type: {error}") from None
    return found


def _import_function(function: str) -> Callable[..., Any]:
    module, _, name = function.partition(":")
    if not (module and name):
        raise click.UsageError(f"{function!r} is not of the form MODULE:FUNCTION")
    lift_guard()
    found = import_named(module, name)
    if not callable(found):
        raise click.UsageError(f"{function} is not a function")
    called: Callable[..., Any] = found
    return called
