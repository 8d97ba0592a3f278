"""Answers requests about schemas of any kind."""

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
_judging: Final = Validator()


def answer(question: Question) -> Answer:
    """Return the answer. Raises InvalidSchema."""
    try:
        if isinstance(question, Read):
            stored: Answer = _module(question.schema.kind).read(question.schema, normalize=question.normalize)
            return stored
        if isinstance(question, LoadSchema):
            _judging.learn(question, _module(question.schema.kind).checker(question.schema))
            return []
        return _judging.judge(question) if isinstance(question, ValidateBatch) else _compare(question)
    except RecursionError:
        raise InvalidSchema(reason="it is nested too deeply") from None
    except MemoryError:
        raise InvalidSchema(reason="it takes too much memory") from None


def _compare(question: Compare) -> Answer:
    reader, writer = question
    if reader.kind != writer.kind:
        return [f"one is of kind {writer.kind}, the other of kind {reader.kind}"]
    reasons: Answer = _module(reader.kind).compare(reader, writer)
    return reasons


def _module(kind: str) -> Any:
    try:
        return importlib.import_module(f"{__package__}.{MODULES[kind]}")
    except ImportError as error:
        reason = f"this broker lacks {error.name}; install it with pip install 'millpond[schemas]'"
        raise InvalidSchema(reason=reason) from None
