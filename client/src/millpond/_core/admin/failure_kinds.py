"""Groups failures that are alike: those with the same task, exception and place that raised it."""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import Final, NamedTuple

LINE_CHARACTERS_MAX: Final = 200

_FRAME: Final = re.compile(r'^[ |]*File "([^"\n]*)", line (\d+), in (\S+)', re.MULTILINE)
_LIBRARY: Final = re.compile(r"[/\\](?:site-packages|dist-packages|lib[/\\]python[\d.]+|millpond)[/\\]")
_EXCEPTION: Final = re.compile(r"^([A-Za-z_][\w.]*):(?: (.*))?$", re.MULTILINE)
_VARYING: Final = re.compile(r"""'[^']*'|"[^"]*"|[\w.+-]*[\d@][\w.+@-]*""")
"""The parts of a message that differ between failures of one kind: quoted texts, and words with a digit or
`@`.
"""


class FailureKind(NamedTuple):
    """What the failures of a group have in common. `id` is the same in every process."""

    id: str
    exception: str
    place: str
    task: str


@lru_cache(maxsize=1024)
def kind_of_reason(reason: str) -> tuple[FailureKind, str]:
    """Return the kind of a failure in a queue, and its message. `reason` may be any text: the SDK's workers
    write `Type: text`, and some programs give a traceback.
    """
    frames = list(_FRAME.finditer(reason))
    named = _EXCEPTION.search(reason, frames[-1].end()) if frames else _EXCEPTION.match(reason)
    exception, message = ("", reason) if named is None else (named[1], named[2] or "")
    return kind_of("", exception, message, reason), message


def kind_of(task: str, exception: str, message: str, traceback: str) -> FailureKind:
    """Return the kind of a failure. If the traceback shows no place, the message's first line tells kinds
    apart, without its numbers and quoted parts.
    """
    place = _place_in(traceback)
    same = repr((task, exception, place or _VARYING.sub("", first_line(message))))
    return FailureKind(hashlib.sha256(same.encode()).hexdigest()[:16], exception, place, task)


def _place_in(traceback: str) -> str:
    """Return the innermost frame, if possible outside libraries, as `shop/tasks.py:42 in resize`."""
    if not (frames := _FRAME.findall(traceback)):
        return ""
    path, line, function = next((it for it in reversed(frames) if not _LIBRARY.search(it[0])), frames[-1])
    return "/".join(path.replace("\\", "/").split("/")[-2:]) + f":{line} in {function}"


def first_line(text: str) -> str:
    """Return as much of a failure's message as a list shows."""
    return text.strip().partition("\n")[0][:LINE_CHARACTERS_MAX]
