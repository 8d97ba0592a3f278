"""`millpond traces`: recorded traces of messages."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import MILLISECONDS, TIMES, time_of

if TYPE_CHECKING:
    from millpond._core.tracing import Span
    from millpond.admin.traces import Trace, TraceStats
    from millpond.client import Client

TRACE_ID: Final = re.compile(r"[0-9a-f]{32}")
STEPS_SHOWN: Final = 8
"""The most steps shown for each trace in a list."""


def _parse_time(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> int | datetime | None:
    if text is None or MILLISECONDS.fullmatch(text):
        return None if text is None else int(text)
    try:
        return time_of(text, datetime.now(UTC))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _time_option(name: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    return click.option(name, callback=_parse_time, metavar="TIME", help=text)


@click.command("traces", cls=Command, epilog=TIMES)
@click.argument("trace_id", required=False, metavar="[ID]")
@click.option("--topic", metavar="TOPIC", help="Filter by topic.")
@click.option("--partition", type=click.IntRange(min=0), help="Filter by partition.")
@click.option("--group", metavar="GROUP", help="Filter by receiving group.")
@click.option("--status", type=click.Choice(("ok", "error")), help="Filter by success or failure.")
@_time_option("--since", "Only traces started since TIME.  [default: -1h]")
@_time_option("--until", "Only traces started before TIME.")
@click.option(
    "--limit", type=click.IntRange(min=1), default=50, show_default=True, help="Maximum number of results."
)
@click.option("--count", is_flag=True, help="Show the trace count and step durations.")
@common
def command(common: CommonOptions, trace_id: str | None, *, count: bool, limit: int, **only: Any) -> None:
    """List recorded message traces, newest first, or show the steps of one trace.

    Clients record traces when they connect with tracing= or MILLPOND_TRACING is set: 1 traces every message,
    and 0.01 samples 1%. To locate a message without tracing, use `millpond trace`.

    Examples:
      millpond traces --topic emails --status error --since -15m
      millpond traces 4bf92f3577b34da6a3ce929d0e0e4736
      millpond traces --topic emails --count
    """
    given = {name: value for name, value in only.items() if value is not None}
    if trace_id is not None:
        if given or count:
            raise click.UsageError("an ID names one trace; leave the other options out")
        if not TRACE_ID.fullmatch(trace_id):
            raise click.BadParameter(f"{trace_id!r} is not 32 hexadecimal digits", param_hint="ID")
        _show_trace(common, trace_id)
    elif count:
        if unknown := given.keys() - {"topic", "since", "until"}:
            raise click.UsageError(f"--count does not take --{min(unknown)}")
        _print_trace_stats(common, given)
    else:
        _list_traces(common, given, limit)


def _list_traces(common: CommonOptions, only: dict[str, Any], limit: int) -> None:
    async def work(client: Client) -> list[Trace]:
        return await client.admin.list_traces(**only, limit=limit)

    found = with_client(common, work)
    if common.as_objects:
        for trace in found:
            common.print_object(trace.as_dict())
        return
    if not found:
        say("no trace was found; clients record them with: MILLPOND_TRACING=1")
        return
    rows = [
        (
            trace.id,
            trace.start.isoformat(timespec="milliseconds"),
            f"{trace.duration_ms:.1f}",
            trace.status,
            _first_message_id(trace),
            _step_names(trace),
        )
        for trace in found
    ]
    print_table("ID START MS STATUS MESSAGE STEPS".split(), rows)


def _step_names(trace: Trace) -> str:
    """The names of the first steps, and of the last one, which tells how it ended."""
    names = [span.name for span in trace.spans]
    return " ".join(names if len(names) <= STEPS_SHOWN else [*names[: STEPS_SHOWN - 2], "…", names[-1]])


def _first_message_id(trace: Trace) -> str:
    """Return `topic-partition-offset` of a trace's first message, or its topic if no span has an offset."""
    for span in trace.spans:
        if "offset" in span.attributes:
            return "-".join(str(span.attributes[name]) for name in ("topic", "partition", "offset"))
    return str(trace.spans[0].attributes.get("topic", ""))


def _show_trace(common: CommonOptions, trace_id: str) -> None:
    async def work(client: Client) -> Trace:
        return await client.admin.describe_trace(trace_id)

    trace = with_client(common, work)
    if common.as_objects:
        common.print_object(trace.as_dict())
        return
    print(f"trace {trace.id}, {trace.start.isoformat(timespec='milliseconds')}, {trace.status}\n")
    begin = trace.spans[0].start_ns
    rows = [
        (
            f"{(span.start_ns - begin) / 1_000_000:.1f}",
            f"{(span.end_ns - span.start_ns) / 1_000_000:.1f}",
            "  " * _span_depth(trace, span) + span.name,
            " ".join(f"{name}={value}" for name, value in span.attributes.items()),
            span.error,
        )
        for span in trace.spans
    ]
    print_table("AT-MS MS STEP ABOUT ERROR".split(), rows)


def _span_depth(trace: Trace, span: Span) -> int:
    """Return the number of a span's ancestors in its trace."""
    above = {each.span_id: each.parent_id for each in trace.spans}
    depth = 0
    at = span.parent_id
    while at in above and depth < len(above):
        depth = depth + 1
        at = above[at]
    return depth


def _print_trace_stats(common: CommonOptions, only: dict[str, Any]) -> None:
    async def work(client: Client) -> TraceStats:
        return await client.admin.trace_stats(**only)

    found = with_client(common, work)
    if common.as_objects:
        common.print_object(found.as_dict())
        return
    print(f"{counted(found.traces, 'trace')}, {found.errors:,} of them with errors")
    if found.steps:
        print()
        rows = [(step.name, step.count, step.errors, step.median_ms, step.p99_ms) for step in found.steps]
        print_table("STEP COUNT ERRORS MEDIAN-MS P99-MS".split(), rows)
