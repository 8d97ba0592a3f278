"""Validates the values of batches against the schemas that this process has loaded."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidSchema, MillpondError
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.schemas.framing import Framed, unframed
from millpond_broker.schemas.checker.messages import LoadSchema, ValidateBatch, Verdict

Checker = Callable[[bytes, int], str]
"""Takes a value and the position of its payload. Returns why the value does not match; empty if it does."""

LOADED_MAX: Final = 2000
"""The most schemas in the cache."""
REASON_CHARACTERS_MAX: Final = 400
"""Longer reasons are shortened: they may quote the whole value, and errors have a size limit."""


class _LoadedSchema(NamedTuple):
    since: int
    kind: str
    check: Checker


class Validator:
    """Caches schemas, and validates values against them."""

    def __init__(self, limit_time: Callable[[int], None] = lambda _: None) -> None:
        """`limit_time` is called with the size of a batch's values before they are checked."""
        self._limit_time = limit_time
        self._loaded: dict[tuple[str, int], _LoadedSchema] = {}

    def load_schema(self, question: LoadSchema, check: Checker) -> None:
        """Add a schema to the cache."""
        if len(self._loaded) >= LOADED_MAX:
            self._loaded.clear()  # the broker loads the schemas that are still in use again
        self._loaded[question.place, question.id] = _LoadedSchema(question.since, question.schema.kind, check)

    def validate_batch(self, question: ValidateBatch) -> Verdict:
        """Return the invalid values of a batch, or the ids of schemas that must be loaded first. Raises
        InvalidSchema if its records cannot be decoded.
        """
        try:
            batch = parse_batch(question.batch)
        except MillpondError:  # the log refuses the batch, with a better reason
            return Verdict(())
        try:
            column = decode_batch(batch).values
        except MillpondError as error:
            raise InvalidSchema(reason=str(error)) from None
        heads = [None if value is None else unframed(value) for value in column]
        named = {question.latest if head is None else head.schema_id for head in heads}
        known = {
            schema_id: self._loaded.get((question.place, schema_id))
            for schema_id in sorted(named - {0, *question.unregistered})
        }
        if unknown := [
            each for each, learnt in known.items() if learnt is None or learnt.since != question.since
        ]:
            return Verdict(tuple(unknown))
        self._limit_time(sum(len(value) for value in column if value is not None))
        wrong = []
        first = ""
        for position, (value, head) in enumerate(zip(column, heads, strict=True)):
            if value is None:
                continue  # a tombstone
            if reason := _mismatch_reason(question, value, head, known):
                first = first or _shorten(reason)
                wrong.append(position)
        return Verdict((), tuple(wrong), first, len(column))


def _shorten(reason: str) -> str:
    """Shorten a reason in the middle: its start names the field, and its end says what is wrong."""
    half = REASON_CHARACTERS_MAX // 2
    return reason if len(reason) <= REASON_CHARACTERS_MAX else f"{reason[:half]} … {reason[-half:]}"


def _mismatch_reason(
    question: ValidateBatch, value: bytes, head: Framed | None, known: Mapping[int, _LoadedSchema | None]
) -> str:
    """Return why a value does not match; empty if it does."""
    schema_id, start = (question.latest, 0) if head is None else head
    learnt = known.get(schema_id)
    if learnt is None and head is not None:
        return f"schema {schema_id} is not registered for this topic"
    if learnt is None:
        return "it names no schema" + ("" if question.only_ids else ", and its subject has none for JSON")
    if head is None and (question.only_ids or learnt.kind != "JSON"):
        return "it names no schema"
    return "" if question.only_ids else learnt.check(value, start)
