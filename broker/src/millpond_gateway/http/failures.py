"""Groups failures by their exception and the place that raised it."""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import Annotated, Final, NamedTuple

import msgspec

from millpond_gateway.http.pages import Next
from millpond_gateway.http.steps import Scanned

LINE_CHARACTERS_MAX: Final = 200

_FRAME: Final = re.compile(r'^[ |]*File "([^"\n]*)", line (\d+), in (\S+)', re.MULTILINE)
_LIBRARY: Final = re.compile(r"[/\\](?:site-packages|dist-packages|lib[/\\]python[\d.]+|millpond)[/\\]")
_EXCEPTION: Final = re.compile(r"^([A-Za-z_][\w.]*):(?: (.*))?$", re.MULTILINE)
_VARYING: Final = re.compile(r"""'[^']*'|"[^"]*"|[\w.+-]*[\d@][\w.+@-]*""")

FailureId = Annotated[str | None, msgspec.Meta(description="Only the failures of this group.")]


class Kind(NamedTuple):
    """What the failures of a group have in common. `id` is the same at every gateway."""

    id: str
    exception: str
    place: str
    task: str


class FailureGroup(msgspec.Struct, kw_only=True):
    """Failures of one kind. `message` and `example` are those of the `last` one."""

    failure: str
    exception: str
    place: str
    task: str
    message: str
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


class Tally:
    """Counts failures by their kind."""

    def __init__(self) -> None:
        self._groups: dict[str, FailureGroup] = {}

    def add(self, kind: Kind, message: str, at_ms: int, example: str) -> None:
        """Count one failure."""
        if (group := self._groups.get(kind.id)) is None:
            group = self._groups[kind.id] = FailureGroup(
                failure=kind.id,
                exception=kind.exception,
                place=kind.place,
                task=kind.task,
                message="",
                count=0,
                last=-1,
                example="",
            )
        group.count += 1
        if at_ms > group.last:
            group.message, group.last, group.example = _first_line(message), at_ms, example

    def groups(self) -> list[FailureGroup]:
        """Return the groups, the most frequent first."""
        return sorted(self._groups.values(), key=lambda group: (-group.count, group.failure))


@lru_cache(maxsize=1024)
def kind_of_reason(reason: str) -> tuple[Kind, str]:
    """Return the kind of a queue's failure, and its message. A reason is any text; those of workers are
    `Type: text`, and some programs give a traceback.
    """
    frames = list(_FRAME.finditer(reason))
    named = _EXCEPTION.search(reason, frames[-1].end()) if frames else _EXCEPTION.match(reason)
    exception, message = ("", reason) if named is None else (named[1], named[2] or "")
    return kind_of("", exception, message, reason), message


def kind_of(task: str, exception: str, message: str, traceback: str) -> Kind:
    """Return the kind of a failure. Without a place, its message counts, except numbers and quoted parts."""
    place = _place_in(traceback)
    same = repr((task, exception, place or _VARYING.sub("", _first_line(message))))
    return Kind(hashlib.sha256(same.encode()).hexdigest()[:16], exception, place, task)


def _place_in(traceback: str) -> str:
    """Return the innermost frame, if possible outside libraries, as `shop/tasks.py:42 in resize`."""
    if not (frames := _FRAME.findall(traceback)):
        return ""
    path, line, function = next((it for it in reversed(frames) if not _LIBRARY.search(it[0])), frames[-1])
    return "/".join(path.replace("\\", "/").split("/")[-2:]) + f":{line} in {function}"


def _first_line(text: str) -> str:
    return text.strip().partition("\n")[0][:LINE_CHARACTERS_MAX]
