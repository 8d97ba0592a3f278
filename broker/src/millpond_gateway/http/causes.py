"""Adds to findings about failed messages why those messages have failed.

A queue's statistics cannot say that. They mix dead letters with messages that are still being retried, and
keep counting those that were redriven or purged. So this module reads some of the messages themselves.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final, Literal

from millpond.admin import Admin
from millpond.admin.queue_contents import QueueMessage
from millpond.admin.scans import first_line, kind_of_reason
from millpond.errors import MillpondError
from millpond_gateway.http.attention import Finding, Kind, rank_of
from millpond_gateway.http.steps import Walk

FINDINGS_MAX: Final = 10
SAMPLE_MESSAGES: Final = 20
SECONDS_MAX: Final = 2.0
_SAMPLES: Final[dict[Kind, tuple[Literal["dead", "waiting"], str]]] = {
    "dead_letters": ("dead", "latest"),
    "keys_blocked": ("waiting", "oldest"),
    "queue_full": ("waiting", "oldest"),
}
"""For each kind of finding: the state of its messages, and which of them a scan finds first."""


async def add_causes(admin: Admin, found: list[Finding]) -> None:
    """Extend the `cause` of the worst findings, as far as the caller may read their messages."""
    worst = sorted((each for each in found if each.kind in _SAMPLES), key=rank_of)[:FINDINGS_MAX]
    with suppress(TimeoutError):
        async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as tasks:
            for finding in worst:
                tasks.create_task(_add_cause(admin, finding))


async def _add_cause(admin: Admin, finding: Finding) -> None:
    state, which = _SAMPLES[finding.kind]
    with suppress(MillpondError):
        topic, group = finding.topic or "", finding.group or ""
        walk = Walk(
            lambda after, each: admin.scan_queue(
                topic, group, state=state, in_order=True, after=after, each=each
            ),
            None,
        )
        sample = await walk.page(SAMPLE_MESSAGES, _reasons_of)
        kinds = [reason and kind_of_reason(reason)[0].id for reason in sample]
        for kind, count in Counter(filter(None, kinds)).most_common(1):
            share = f"{count} of the {which} {len(sample)}" if len(sample) > 1 else f"The {which}"
            reason = first_line(sample[kinds.index(kind)])
            finding.cause = f"{finding.cause} {share} failed with: {reason}".lstrip()


async def _reasons_of(messages: list[QueueMessage]) -> list[str]:
    return [message.reason for message in messages]
