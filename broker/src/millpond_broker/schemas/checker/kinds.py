"""Passes each request in the checker process to the module for its kind of schema.

That module is imported at its first use, so that a missing library affects only its own kind.
"""

from __future__ import annotations

import importlib
from typing import Any, Final

from millpond.wire.errors import InvalidSchema
from millpond_broker.schemas.checker.messages import (
    Answer,
    Compare,
    LoadSchema,
    Question,
    Read,
    ValidateBatch,
)
from millpond_broker.schemas.checker.values import Validator

MODULES: Final = {"JSON": "json_schema", "AVRO": "avro", "PROTOBUF": "protobuf"}
_validator: Final = Validator()


def answer(question: Question, validator: Validator = _validator) -> Answer:
    """Handle a request with the module for its schema kind, and return the response. Raises InvalidSchema."""
    try:
        if isinstance(question, Read):
            stored: Answer = _module_for_kind(question.schema.kind).read(
                question.schema, normalize=question.normalize, strict=question.strict
            )
            return stored
        if isinstance(question, LoadSchema):
            validator.load_schema(question, _module_for_kind(question.schema.kind).checker(question.schema))
            return []
        return (
            validator.validate_batch(question) if isinstance(question, ValidateBatch) else _compare(question)
        )
    except RecursionError:
        raise InvalidSchema(reason="it is nested too deeply") from None
    except MemoryError:
        raise InvalidSchema(reason="it takes too much memory") from None


def _compare(question: Compare) -> Answer:
    reader, writer = question.reader, question.writer
    if reader.kind != writer.kind:
        return [f"one is of kind {writer.kind}, the other of kind {reader.kind}"]
    if question.lenient and writer.kind == "JSON":
        writer = _module_for_kind(writer.kind).closed(writer)
    reasons: Answer = _module_for_kind(reader.kind).compare(reader, writer)
    return reasons


def _module_for_kind(kind: str) -> Any:
    try:
        return importlib.import_module(f"{__package__}.{MODULES[kind]}")
    except ImportError as error:
        reason = f"this broker lacks {error.name}; install it with pip install 'millpond[schemas]'"
        raise InvalidSchema(reason=reason) from None
