"""The operations of a history: clients' requests and their results, one per line, for the checker.

A send or a transaction is `invoke`d and then `ok`, `fail` (it has no effect, and never will have) or `info`
(its outcome is unknown). Values are unique within a partition. The simulator, a real cluster and programs of
users write the same lines: docs/reference/cli.md describes them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import MISSING, asdict, dataclass, fields
from typing import Any, Final

from millpond._core.admin.json_size import check_size
from millpond.wire.errors import InvalidRequest

INVOKE: Final = "invoke"
OK: Final = "ok"
FAIL: Final = "fail"
INFO: Final = "info"


@dataclass(frozen=True, slots=True, kw_only=True)
class Send:
    """A send of one batch. `offset` is that of the first record, once it is known."""

    time: float
    process: str
    kind: str
    partition: str
    values: tuple[str, ...]
    acks: str = "all"
    offset: int | None = None
    error: str = ""
    transaction: str = ""
    """The transaction that the send is part of. The send takes effect only if that commits."""
    f: str = "send"


@dataclass(frozen=True, slots=True, kw_only=True)
class Poll:
    """Records in the order received, and the high watermark that came with them. `session` identifies one
    subscription at one broker, whose high watermark never moves back.
    """

    time: float
    process: str
    partition: str
    records: tuple[tuple[int, str], ...]
    high_watermark: int = -1
    """-1 if it was not recorded."""
    session: str = ""
    transaction: str = ""
    """The transaction that the reader has open."""
    isolation: str = "committed"
    """"committed", or "uncommitted", which may return aborted records."""
    f: str = "poll"


@dataclass(frozen=True, slots=True, kw_only=True)
class Assign:
    """A process begins to read at `offset`."""

    time: float
    process: str
    partition: str
    offset: int
    f: str = "assign"


@dataclass(frozen=True, slots=True, kw_only=True)
class Refused:
    """A reader's offset was refused as out of range, although a broker had given it that offset."""

    time: float
    process: str
    partition: str
    offset: int
    error: str
    f: str = "refused"


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A reader was told that records from `offset` to `resumed_at` are gone, and continues after them."""

    time: float
    process: str
    partition: str
    offset: int
    resumed_at: int
    f: str = "gap"


@dataclass(frozen=True, slots=True, kw_only=True)
class Trim:
    """Deletion of the records before `offset` was requested, or is about to be."""

    time: float
    process: str
    partition: str
    offset: int
    f: str = "trim"


@dataclass(frozen=True, slots=True, kw_only=True)
class Delete:
    """Deletion of the partition was requested, or is about to be. Its records no longer count as lost."""

    time: float
    process: str
    partition: str
    f: str = "delete"


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """A transaction begins (kind `invoke`) or ends. Its name is unique."""

    time: float
    process: str
    kind: str
    transaction: str
    error: str = ""
    f: str = "transaction"


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash:
    """A client has ended abruptly."""

    time: float
    process: str
    f: str = "crash"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a partition. `is_kept`: records acknowledged with acks=all must never be lost, which
    holds with flush=commit and without unclean elections.
    """

    partition: str
    is_kept: bool = True
    f: str = "settings"


Operation = Send | Poll | Assign | Refused | Gap | Trim | Delete | Transaction | Crash | Settings

_KINDS: Final[dict[str, type[Operation]]] = {
    "send": Send,
    "poll": Poll,
    "assign": Assign,
    "refused": Refused,
    "gap": Gap,
    "trim": Trim,
    "delete": Delete,
    "transaction": Transaction,
    "crash": Crash,
    "settings": Settings,
}
_CHOICES: Final = {
    "kind": (INVOKE, OK, FAIL, INFO),
    "acks": ("all", "leader", "none"),
    "isolation": ("committed", "uncommitted"),
}


def to_lines(history: Iterable[Operation]) -> Iterator[str]:
    """Encode each operation as one line of JSON."""
    return (json.dumps(asdict(operation)) for operation in history)


def from_lines(lines: Iterable[str]) -> list[Operation]:
    """Read what `to_lines` made. Blank lines are skipped.

    Raises InvalidRequest for a line that is not an operation. Fields are checked strictly, because the
    checker would pass over an operation whose `kind` is misspelt, and find nothing wrong.
    """
    found = []
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                check_size(line)
                found.append(_parse_operation(json.loads(line)))
        except json.JSONDecodeError as error:
            raise InvalidRequest(reason=f"line {number} is not JSON: {error.msg}") from error
        except (ValueError, RecursionError) as error:
            raise InvalidRequest(reason=f"line {number}: {error}") from error
    return found


def _parse_operation(facts: object) -> Operation:
    if not isinstance(facts, dict):
        raise ValueError("an operation is a JSON object")  # noqa: TRY004 - the text is wrong, not the caller
    kind = _KINDS.get(str(facts.get("f")))
    if kind is None:
        raise ValueError(f"'f' must be one of {', '.join(_KINDS)}")
    known = {field.name: field for field in fields(kind)}
    for name, field in known.items():
        if name not in facts and field.default is MISSING:
            raise ValueError(f"{facts['f']} needs the field {name!r}")
    for name, value in facts.items():
        if name not in known:
            raise ValueError(f"{facts['f']} has no field {name!r}")
        if name in _CHOICES and value not in _CHOICES[name]:
            raise ValueError(f"{name!r} must be one of {', '.join(_CHOICES[name])}, not {value!r}")
        what, fits = _TYPES[str(known[name].type)]
        if not fits(value):
            raise ValueError(f"{name!r} must be {what}")
    checked: dict[str, Any] = {name: _lists_to_tuples(value) for name, value in facts.items()}
    return kind(**checked)


def _is_name(value: object) -> bool:
    """Programs may number their processes, partitions and values instead of naming them."""
    return type(value) in (str, int)


def _is_record(value: object) -> bool:
    return isinstance(value, list) and len(value) == 2 and type(value[0]) is int and _is_name(value[1])


_TYPES: Final[dict[str, tuple[str, Callable[[object], bool]]]] = {
    "str": ("a string", _is_name),
    "bool": ("true or false", lambda value: type(value) is bool),
    "int": ("an integer", lambda value: type(value) is int),
    "int | None": ("an integer", lambda value: value is None or type(value) is int),
    "float": ("a number", lambda value: type(value) in (int, float)),
    "tuple[str, ...]": ("a list of strings", lambda value: type(value) is list and all(map(_is_name, value))),
    "tuple[tuple[int, str], ...]": (
        "a list of pairs of offset and value",
        lambda value: type(value) is list and all(map(_is_record, value)),
    ),
}
"""The JSON values that a field accepts, by the field's annotation."""


def _lists_to_tuples(value: object) -> object:
    return tuple(map(_lists_to_tuples, value)) if isinstance(value, list) else value
