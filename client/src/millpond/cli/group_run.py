"""`millpond group run` runs a function for each record, as a member of a consumer group."""

from __future__ import annotations

import asyncio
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
from millpond.cli.output import printable, say
from millpond.cli.session import CommonOptions, common, log_beside_program, with_client
from millpond.cli.values import retries_of, worker_options
from millpond.cli.worker_options import WORKER_OPTIONS

if TYPE_CHECKING:
    from millpond import Client
    from millpond._transport.consumer.run import Run

# ruff: noqa: SLF001 - the command stops the run and asks for its health, which `consumer.run` does not offer


@click.command("run", cls=Command)
@click.argument("group")
@click.argument("function", metavar="MODULE:FUNCTION")
@click.option("--topic", "topics", required=True, multiple=True, help="A topic to read. Can be repeated.")
@click.option(
    "--batch",
    type=click.IntRange(min=1),
    metavar="N",
    help="Pass lists of up to N records of one partition. The function must then be atomic or idempotent.",
)
@click.option(
    "--retries",
    callback=retries_of,
    default="1s,5s",
    show_default=True,
    metavar="SECONDS,…",
    help="Delays between attempts, or a count such as 3x. After them, the record's partition waits.",
)
@click.option(
    "--on-error",
    metavar="MODULE:FUNCTION",
    help='Function that gets a record and its error after the retries, and may return "skip".',
)
@decoding_options("hold up their partition")
@worker_options(
    without={each.name for each in WORKER_OPTIONS} - {"grace", "log_level", "http"},
    grace="Time allowed for the current call to finish after Ctrl-C or SIGTERM.  [default: 25]",
    log_level="Log level (debug, info, warning or error).  [default: warning]",
)
@click.option(
    "--follow/--no-follow",
    default=True,
    help="With --no-follow, exit at the topics' current end, or fail once a record is stuck for two minutes.",
)
@common
def run(common: CommonOptions, group: str, function: str, *, topics: tuple[str, ...], **given: Any) -> None:
    """Call a Python function for each record, as a member of GROUP.

    Only records for which the function returns are committed. A record that keeps failing holds up its
    partition until it succeeds or is skipped. The other partitions continue, and the health check passes.

    The module search path includes the current directory. The function may be `async`; otherwise it runs in
    a thread. On Ctrl-C or SIGTERM, the command finishes the current call, commits it and exits. It fails if
    the cluster is unreachable at startup, but waits out later outages.

    Examples:
      millpond group run billing shop:bill --topic orders --type shop:Order
      millpond group run warehouse sink:store --topic orders --json --batch 1000 --http 8080
    """
    handler = import_function(function)
    on_error = given["on_error"] and import_function(given["on_error"])
    log_beside_program(given["log_level"], logs_jobs=False)
    check_handler_usage(handler)
    options = deserializers(given["value_type"], given["key_type"], is_json=given["is_json"])
    options["stop"] = None if given["follow"] else "end"

    async def work(client: Client) -> None:
        async with client.consumer(*topics, group=group, **options) as consumer:
            member = consumer._new_run(handler, given["batch"], given["retries"], on_error)
            say(f"reading {', '.join(topics)} as group {group}; Ctrl-C ends it")
            with probes(given["http"], client, member.health_problems):
                await _run_until_cancelled(member, given["grace"])

    with_client(common, work, has_program=True)


async def _run_until_cancelled(member: Run, grace_s: float) -> None:
    """A signal cancels this task. The handler's call then gets `grace_s` to finish."""
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(_run(member))
        try:
            await asyncio.wait([running])
        finally:
            member.stop()
            await asyncio.wait([running], timeout=grace_s)


async def _run(member: Run) -> None:
    try:
        await member.in_asyncio(grace_s=0)
    except Exception as error:  # with --no-follow, that of a record, whose traceback is logged already
        if error is not member._error:
            raise
        text = f"a record keeps failing with {error!r}; `millpond group describe` names it"
        raise click.ClickException(printable(text)) from None
