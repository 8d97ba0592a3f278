"""Groups failures by their kind and counts them, for `routes.job_search` and `routes.queue_search`."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from millpond.admin.scans import FailureKind, first_line
from millpond_gateway.http.pages import Next
from millpond_gateway.http.steps import Affected, Scanned

MESSAGES_MAX: Final = 10
"""How many different messages a group lists. Every failure may have its own."""

FailureId = Annotated[str | None, msgspec.Meta(description="Only the failures of this group.")]


class FailureGroup(msgspec.Struct, kw_only=True):
    """Failures of one kind. `message` and `example` are those of the `last` one."""

    failure: str
    exception: str
    place: str
    task: str
    message: str
    messages: Annotated[
        dict[str, int], msgspec.Meta(description="Up to ten different messages, each with its count.")
    ]
    count: int
    last: int
    example: str


class FailureGroups(msgspec.Struct, kw_only=True):
    """The failures that this request has met, the most frequent first. Repeat it until `next` is null, and
    add up the groups with the same `failure`.
    """

    failures: list[FailureGroup]
    scanned: Scanned
    next: Next = None


class AffectedFailures(Affected, kw_only=True):
    """How many this request has changed or counted. Repeat it until `next` is null. A dry run with `failure`
    describes what it has counted in `failures`.
    """

    failures: list[FailureGroup] = msgspec.field(default_factory=list)


class Tally:
    """Counts failures by their kind."""

    def __init__(self) -> None:
        self._groups: dict[str, FailureGroup] = {}

    def add(self, kind: FailureKind, message: str, at_ms: int, example: str) -> None:
        """Count one failure. The group shows the `message` and `example` of its latest failure by `at_ms`."""
        if (group := self._groups.get(kind.id)) is None:
            group = self._groups[kind.id] = FailureGroup(
                failure=kind.id,
                exception=kind.exception,
                place=kind.place,
                task=kind.task,
                message="",
                messages={},
                count=0,
                last=-1,
                example="",
            )
        group.count += 1
        line = first_line(message)
        if line in group.messages or len(group.messages) < MESSAGES_MAX:
            group.messages[line] = group.messages.get(line, 0) + 1
        if at_ms > group.last:
            group.message = line
            group.last = at_ms
            group.example = example

    def groups(self) -> list[FailureGroup]:
        """Return the groups, the most frequent first."""
        return sorted(self._groups.values(), key=lambda group: (-group.count, group.failure))
