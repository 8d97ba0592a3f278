"""The messages between a broker and its checker process. `child_messages` encodes them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidSchema
from millpond_broker.child_messages import ChildMessage, from_line, to_line


class ResolvedSchema(NamedTuple):
    """A schema with all schemas that it references. `used` has the name, text and descriptor of each, in
    dependency order.
    """

    kind: str
    text: str
    descriptor: str = ""
    used: tuple[tuple[str, str, str], ...] = ()


class Read(ChildMessage, frozen=True):
    """Asks whether a schema is valid, and for the form in which it is stored."""

    schema: ResolvedSchema
    normalize: bool
    strict: bool = True
    """Whether to refuse faults that leave a schema usable, which a registered schema may have."""


class Stored(ChildMessage, frozen=True):
    """The answer to `Read`: the text to store, and for Protobuf the descriptor in base64."""

    text: str
    descriptor: str


class Compare(ChildMessage, frozen=True):
    """Asks for the incompatibilities of a reader's schema with a writer's."""

    reader: ResolvedSchema
    writer: ResolvedSchema
    lenient: bool = False
    """For JSON Schema: assume that the writer writes no undeclared properties."""


class LoadSchema(ChildMessage, frozen=True):
    """Caches a schema in the checker process, for values that carry its id.

    `place` is the subject for which the schema is valid. `since` numbers the period in which it was fetched:
    a `ValidateBatch` of another period needs the schema loaded again.
    """

    place: str
    since: int
    id: int
    schema: ResolvedSchema


class ValidateBatch(ChildMessage, frozen=True):
    """Asks which values of a batch do not match the schemas of the subject `place`."""

    place: str
    since: int
    latest: int
    """The id of the schema for JSON values that carry no schema id; 0 if there is no such schema."""
    unregistered: tuple[int, ...]
    """Ids that are not registered for the subject."""
    only_ids: bool
    """Whether values only have to carry a registered id. Their contents are then not checked."""
    batch: bytes


class Verdict(ChildMessage, frozen=True):
    """The answer to `ValidateBatch`.

    `unknown` has the ids of schemas that must be loaded first. If there are any, no value has been checked
    yet.
    """

    unknown: tuple[int, ...]
    wrong: tuple[int, ...] = ()
    """The positions of the invalid records in the batch."""
    reason: str = ""
    """Why the first of those records is invalid."""
    checked: int = 0
    """How many records the batch has."""


Question = Read | Compare | LoadSchema | ValidateBatch
Answer = Stored | Verdict | Sequence[str]


class Reasons(ChildMessage, frozen=True):
    """The incompatibilities found by `Compare`. An empty list also acknowledges `LoadSchema`."""

    reasons: Sequence[str]


class Invalid(ChildMessage, frozen=True):
    """The error response of the checker process, which the broker raises as InvalidSchema."""

    reason: str


_ANSWERS: Final = Stored | Verdict | Reasons | Invalid


def encode_answer(answer: Answer | InvalidSchema) -> bytes:
    """Encode a response of the checker process as one line of JSON."""
    if isinstance(answer, InvalidSchema):
        return to_line(Invalid(answer.reason))
    return to_line(answer if isinstance(answer, Stored | Verdict) else Reasons(answer))


def decode_answer(line: bytes) -> Answer:
    """Decode a response of the checker process. Raises InvalidSchema."""
    answer: Stored | Verdict | Reasons | Invalid = from_line(line, _ANSWERS)
    if isinstance(answer, Invalid):
        raise InvalidSchema(reason=answer.reason)
    return list(answer.reasons) if isinstance(answer, Reasons) else answer
