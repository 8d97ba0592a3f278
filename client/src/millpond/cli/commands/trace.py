"""`millpond trace`: where a message is now, and what it waits for."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from millpond.cli.app import Command
from millpond.cli.output import counted, print_table
from millpond.cli.records import json_of, json_of_headers
from millpond.cli.session import LONG_TIMEOUT_SECONDS, CommonOptions, common_with_long_timeout, with_client

if TYPE_CHECKING:
    from millpond.admin.trace import MessageTrace
    from millpond.client import Client


@click.command("trace", cls=Command)
@click.argument("topic", metavar="TOPIC")
@click.argument("partition", required=False, metavar="[PARTITION")
@click.argument("offset", required=False, type=click.IntRange(min=0), metavar="OFFSET | ID]")
@click.option("--key", metavar="KEY", help="Trace the latest message with this key.")
@common_with_long_timeout
def command(
    common: CommonOptions, topic: str, partition: str | None, offset: int | None, key: str | None
) -> None:
    """Show whether a message is replicated, delivered, done or dead, and what it is waiting for.

    Identify the message by partition and offset, key, the ID that workers see, or scheduled message ID. The
    output has one line for each consumer group and work queue on the topic. Tracing does not need to be
    enabled.

    Examples:
      millpond trace emails 0 17
      millpond trace emails-0-17
      millpond trace emails --key customer-7
      millpond trace emails nightly-report
    """
    place: dict[str, Any] = {"key": key}
    if offset is not None:
        if not (partition or "").isdecimal():
            raise click.BadParameter(f"{partition!r} is not a partition", param_hint="PARTITION")
        place |= {"partition": int(partition or ""), "offset": offset}
    elif partition is not None:
        place["id"] = partition
    if key is not None and partition is not None:
        raise click.UsageError("give PARTITION and OFFSET, ID or --key, not several of them")

    async def work(client: Client) -> MessageTrace:
        return await client.admin.trace(topic, **place)

    found = with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)
    if common.as_objects:
        common.print_object(_trace_as_json(found))
        return
    for name, text in _summary_lines(found, datetime.now(UTC)):
        print(f"{name + ':':<12}{text}")
    if found.groups:
        print()
        rows = [(each.group, each.state, each.member, each.why) for each in found.groups]
        print_table(("CONSUMER GROUP", "STATE", "MEMBER", "WHY"), rows)
    if found.queues:
        print()
        queues = [
            (each.group, each.state, each.attempts, each.worker, each.dead_letter, each.reason, each.why)
            for each in found.queues
        ]
        print_table("QUEUE STATE FAILURES WORKER DEAD-LETTER REASON WHY".split(), queues)


def _trace_as_json(found: MessageTrace) -> dict[str, Any]:
    record = found.record
    shown = {} if record is None else {"key": json_of(record.key), "value": json_of(record.value)}
    headers = {} if record is None else json_of_headers(record.headers)
    return {**found.as_dict(), "key": None, "value": None, **shown, "headers": headers}


def _summary_lines(found: MessageTrace, now: datetime) -> list[tuple[str, str]]:
    """The facts about a message that do not depend on a group, as (name, text)."""
    record = found.record
    facts = [("message", found.id)]
    if record is not None:
        age_s = (now - record.datetime).total_seconds()
        facts.append(
            ("written", f"{record.datetime.isoformat(timespec='milliseconds')}, {_format_age(age_s)}")
        )
        if record.key is not None:
            facts.append(("key", record.key.decode(errors="backslashreplace")))
        facts.append(("size", counted(len(record.value or b""), "byte")))
    replicated = f" {found.acknowledged_ms:.1f} ms after it arrived" if found.acknowledged_ms else ""
    facts.append(("state", found.state + replicated + (f": {found.why}" if found.why else "")))
    if found.in_sync:
        brokers = [f"{each} (leader)" if each == found.leader else str(each) for each in found.in_sync]
        facts.append(("in sync", f"broker {', '.join(brokers)}"))
    if found.offset is not None and found.state != "aborted" and not found.groups and not found.queues:
        facts.append(("readers", "no consumer group has read the topic, and it has no work queue"))
    return facts


def _format_age(seconds: float) -> str:
    for unit, name in ((86_400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * unit:
            return f"{seconds / unit:.0f} {name} ago"
    return f"{max(0.0, seconds):.1f} s ago"
