"""`millpond work` runs a function for each message of a topic."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from millpond.cli.app import Command
from millpond.cli.handlers import (
    check_handler_usage,
    decoding_options,
    deserializers,
    import_function,
    probes,
)
from millpond.cli.output import say
from millpond.cli.session import CommonOptions, common, log_beside_program, with_client
from millpond.cli.values import Seconds, retries_of, worker_options

if TYPE_CHECKING:
    from millpond import Client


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
    help="Process messages in order per key (key) or per partition (strict). The queue stores this order.",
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
@decoding_options("are dead-lettered")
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
    named = [None if each is None else import_function(each) for each in (function, on_start, around)]
    log_beside_program(log_level, logs_jobs=log_jobs)
    check_handler_usage(named[0])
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
    options |= deserializers(value_type, key_type, is_json=is_json)

    async def work(client: Client) -> None:
        async with client.worker(*topics, group=group, **options) as worker:
            say(f"working on {', '.join(topics)} as group {group}; Ctrl-C ends it")
            with probes(http, client, worker.troubles):
                await worker.run(handler, grace, **running)

    with_client(common, work, has_program=True)
    return 0


class _FunctionByName:
    """A function given as MODULE:FUNCTION. Unpickling imports it, so that pool processes can call even a
    function that cannot be pickled.
    """

    def __init__(self, text: str) -> None:
        self.text = text

    def __call__(self, *given: Any) -> Any:
        return import_function(self.text)(*given)

    def __reduce__(self) -> tuple[Callable[[str], Any], tuple[str]]:
        return import_function, (self.text,)


@dataclass(frozen=True)
class _ProcessInitializer:
    """Runs first in each pool process: sets up logging and calls the `--on-start` function."""

    on_start: str | None
    log_level: str | None
    logs_jobs: bool

    def __call__(self) -> Any:
        hook = None if self.on_start is None else import_function(self.on_start)
        log_beside_program(self.log_level, logs_jobs=self.logs_jobs)
        return None if hook is None else hook()
