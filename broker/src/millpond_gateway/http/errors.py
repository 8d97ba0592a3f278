"""Turns errors into HTTP statuses and JSON objects.

Handlers raise `Refusal` for failures that the SDK has no error for.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

import msgspec

from millpond.errors import MillpondError, OffsetOutOfRange, PartialDelivery, RecordTooLarge

RETRY_AFTER_SECONDS: Final = "2"
"""How long callers are asked to wait. The gateway has already retried for some seconds."""

_STATUSES: Final[Mapping[str, int]] = MappingProxyType(
    {
        "INVALID_ARGUMENT": 400,
        "UNAUTHENTICATED": 401,
        "PERMISSION_DENIED": 403,
        "NOT_FOUND": 404,
        "ALREADY_EXISTS": 409,
        "FAILED_PRECONDITION": 409,
        "OUT_OF_RANGE": 416,
        "INTERNAL": 500,
        "DATA_LOSS": 500,
        "UNIMPLEMENTED": 501,
        "ABORTED": 503,
        "CANCELLED": 503,
        "DEADLINE_EXCEEDED": 503,
        "RESOURCE_EXHAUSTED": 503,
        "UNAVAILABLE": 503,
    }
)
"""The HTTP status for each gRPC status."""


class Refusal(Exception):
    """An error of the gateway itself, with its HTTP status, such as a body that arrives too slowly."""

    def __init__(self, status: int, code: str, message: str, **facts: Any) -> None:
        super().__init__(message)
        self.status: Final = status
        self.code: Final = code
        self.facts: Final = facts


def status_of(error: MillpondError | Refusal) -> int:
    """Return the HTTP status for an error."""
    if isinstance(error, Refusal):
        return error.status
    if isinstance(error, RecordTooLarge):
        return 413
    if error.code == "QUOTA_EXCEEDED":
        return 429
    return 503 if error.retriable else _STATUSES.get(error.status, 500)


def error_object(error: MillpondError | Refusal) -> dict[str, Any]:
    """Return an error as a JSON object: its code, message, whether it is retriable, and its other fields."""
    if isinstance(error, Refusal):
        return {"code": error.code, "message": str(error), "retriable": error.status == 503, **error.facts}
    facts = {} if isinstance(error, PartialDelivery) else error.facts()
    if isinstance(error, TimeoutError | OffsetOutOfRange) or "outcome" not in facts:
        facts["outcome"] = str(error.outcome)
    is_retriable = error.retriable or status_of(error) == 503
    told = {"code": str(error.code), "message": str(error), "retriable": is_retriable}
    return {**told, **facts, **told}  # these three fields come first, and no fact overwrites them


def encode(value: object) -> bytes:
    """Encode a value as JSON. What JSON cannot express, such as a nested exception, becomes its text."""
    return _encoder.encode(value)


_encoder: Final = msgspec.json.Encoder(enc_hook=str)
