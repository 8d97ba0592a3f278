"""`millpond work` runs a function for each message of a topic."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.app import Command
from millpond.cli.liveness import answering
from millpond.cli.output import say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.worker_processes import PIPE_VARIABLE, Processes, telling

if TYPE_CHECKING:
    from millpond import Client

PORT_MAX: Final = 65_535


def _delays(_context: click.Context, _parameter: click.Parameter, text: str | None) -> list[float] | None:
    if text is None:
        return None
    try:
        return [float(delay) for delay in text.split(",") if delay.strip()]
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list of seconds such as 5,60,3600") from None


def _address(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> tuple[str, int] | None:
    if text is None:
        return None
    host, _, port = text.rpartition(":")
    if not port.isascii() or not port.isdecimal() or int(port) > PORT_MAX:
        raise click.BadParameter(f"{text!r} is not a port or HOST:PORT")
    return host or "127.0.0.1", int(port)


@click.command("work", cls=Command)
@click.argument("topics", nargs=-1, required=True)
@click.argument("function", metavar="MODULE:FUNCTION")
@click.option(
    "--group", required=True, metavar="GROUP", help="Share messages with all workers of this group."
)
@click.option(
    "--concurrency",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="How many messages to work on at the same time.",
)
@click.option(
    "--retries",
    callback=_delays,
    metavar="SECONDS,…",
    help="Waits before further attempts; then a message is a dead letter.  [default: half a day in all]",
)
@click.option(
    "--processes",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="How many processes to run, each with that concurrency. One that dies is replaced.",
)
@click.option(
    "--order",
    type=click.Choice(("none", "key", "strict")),
    default="none",
    show_default=True,
    help="key: messages with the same key one after the other; strict: all of a partition.",
)
@click.option(
    "--priorities",
    callback=lambda _context, _parameter, text: None if text is None else text.split(","),
    metavar="PRIORITY,…",
    help="Take only messages of these priorities, such as critical,high.  [default: all, by weight]",
)
@click.option(
    "--time-limit",
    type=click.FloatRange(min=0, min_open=True),
    default=3600.0,
    show_default=True,
    metavar="SECONDS",
    help="How long the function may take for one message; more is a failure.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=0, min_open=True),
    metavar="N",
    help="Messages a second for all workers of the group together.",
)
@click.option(
    "--http",
    metavar="[HOST:]PORT",
    callback=_address,
    help="Serve the worker's health there: 200, or 503 with the reason. With one process, /metrics is"
    " for Prometheus.  [default host: 127.0.0.1]",
)
@click.option("--json", "is_json", is_flag=True, help="Decode values as JSON into message.value.")
@click.option(
    "--follow/--no-follow",
    default=True,
    help="With --no-follow, end when everything that is there now is done or waits for a retry.",
)
@common
def command(
    common: CommonOptions,
    topics: tuple[str, ...],
    function: str,
    *,
    group: str,
    retries: list[float] | None,
    processes: int,
    http: tuple[str, int] | None,
    is_json: bool,
    follow: bool,
    **options: Any,
) -> int:
    """Call a Python function with each message of TOPIC.

    A message is done when the function returns, and comes again when it raises. The module is also looked for
    in the current directory. The function may be `async`; otherwise it runs in a thread. It gets a message
    with value, key, headers, topic and attempt. If it returns something, only those who sent a request see
    it.

    Ctrl-C and SIGTERM take no more messages, and let those in work finish for 25 seconds.

    Examples:
      millpond work emails mailer:send --group mailer --concurrency 20
      millpond work images thumbnails:make --group thumbnails --retries 10,60 --processes 4
      millpond work orders billing:add --group billing --json --order key
    """
    handler = _imported(function)

    is_child = PIPE_VARIABLE in os.environ
    if processes > 1 and not is_child:
        several = Processes(processes)
        with answering(*http, several.troubles) if http else nullcontext():
            return several.run()
    options |= {"retries": retries, "stop": None if follow else "end"}
    if is_json:
        options["value_deserializer"] = json.loads

    async def work(client: Client) -> None:
        async with client.worker(*topics, group=group, **options) as worker:
            say(f"working on {', '.join(topics)} as group {group}; Ctrl-C ends it")
            with ExitStack() as telling_others:
                if is_child:
                    telling_others.enter_context(telling(worker.troubles))
                elif http:
                    metrics = client.stats
                    telling_others.enter_context(
                        answering(*http, worker.troubles, lambda: metrics().prometheus())
                    )
                await worker.run(handler)

    with_client(common, work)
    return 0


def _imported(function: str) -> Callable[..., Any]:
    module, _, name = function.partition(":")
    if not (module and name):
        raise click.UsageError(f"{function!r} is not of the form MODULE:FUNCTION")
    sys.path.insert(0, os.getcwd())  # noqa: PTH109 - as `python -m` has it
    try:
        found: Any = import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError) as error:
        raise click.UsageError(f"{function} cannot be imported: {error}") from error
    if not callable(found):
        raise click.UsageError(f"{function} is not a function")
    called: Callable[..., Any] = found
    return called
