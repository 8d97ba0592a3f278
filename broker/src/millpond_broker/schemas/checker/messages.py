"""The messages between a broker and its checker process: one line of JSON each."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Sequence
from typing import Any, NamedTuple

from millpond.wire.errors import InvalidSchema


class ResolvedSchema(NamedTuple):
    """A schema with all schemas that it references. `used` has the name, text and descriptor of each, in
    dependency order.
    """

    kind: str
    text: str
    descriptor: str = ""
    used: tuple[tuple[str, str, str], ...] = ()


class Read(NamedTuple):
    """Asks whether a schema is valid, and for the form in which it is stored."""

    schema: ResolvedSchema
    normalize: bool


class Stored(NamedTuple):
    """The answer to `Read`."""

    text: str
    descriptor: str


class Compare(NamedTuple):
    """Asks for the reasons why readers with one schema cannot read what was written with another."""

    reader: ResolvedSchema
    writer: ResolvedSchema


class LoadSchema(NamedTuple):
    """Loads a schema that values may name. `place` is the subject for which it is valid. `since` must match
    that of a `ValidateBatch`; otherwise the schema has to be loaded again.
    """

    place: str
    since: int
    id: int
    schema: ResolvedSchema


class ValidateBatch(NamedTuple):
    """Asks which values of a batch do not match the schemas of the subject `place`."""

    place: str
    since: int
    latest: int
    """The id of the schema for JSON that names none; 0 if there is no such schema."""
    strange: tuple[int, ...]
    """Ids that are not registered for the subject."""
    only_ids: bool
    batch: bytes


class Verdict(NamedTuple):
    """The answer to `ValidateBatch`. If there are `unknown` schema ids, no value has been checked yet."""

    unknown: tuple[int, ...]
    wrong: tuple[int, ...] = ()
    """The positions of the invalid records in the batch."""
    reason: str = ""
    """Why the first of those records is invalid."""
    checked: int = 0
    """How many records the batch has."""


Question = Read | Compare | LoadSchema | ValidateBatch
Answer = Stored | Verdict | Sequence[str]


def question_line(question: Question) -> bytes:
    """Encode a question."""
    if isinstance(question, ValidateBatch):
        return _line({"ValidateBatch": (*question[:-1], b64encode(question.batch).decode())})
    return _line({type(question).__name__: question})


def question_in(line: bytes) -> Question:
    """Decode a question."""
    ((name, values),) = json.loads(line).items()
    if name == "Read":
        return Read(whole_in(values[0]), values[1])
    if name == "LoadSchema":
        return LoadSchema(values[0], values[1], values[2], whole_in(values[3]))
    if name == "ValidateBatch":
        place, since, latest, strange, only_ids, batch = values
        return ValidateBatch(place, since, latest, tuple(strange), only_ids, b64decode(batch))
    return Compare(*map(whole_in, values))


def whole_in(values: list[Any]) -> ResolvedSchema:
    """Decode a schema."""
    kind, text, descriptor, used = values
    return ResolvedSchema(kind, text, descriptor, tuple(tuple(each) for each in used))


def answer_line(answer: Answer | InvalidSchema) -> bytes:
    """Encode an answer."""
    if isinstance(answer, InvalidSchema):
        return _line({"invalid": answer.reason})
    if isinstance(answer, Verdict):
        return _line({"verdict": answer})
    return _line({"stored": answer} if isinstance(answer, Stored) else {"reasons": answer})


def answer_in(line: bytes) -> Answer:
    """Decode an answer. Raises InvalidSchema."""
    ((name, value),) = json.loads(line).items()
    if name == "invalid":
        raise InvalidSchema(reason=value)
    if name == "verdict":
        unknown, wrong, reason, checked = value
        return Verdict(tuple(unknown), tuple(wrong), reason, checked)
    return Stored(*value) if name == "stored" else list(value)


def _line(values: object) -> bytes:
    return json.dumps(values).encode() + b"\n"
