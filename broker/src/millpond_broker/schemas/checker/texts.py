"""Parsing and printing of schemas that are written in JSON."""

from __future__ import annotations

import json
from typing import Any

from millpond.wire.errors import InvalidSchema


def parse_json(text: str) -> Any:
    """Parse a schema's JSON text. Raises InvalidSchema."""
    try:
        return json.loads(text, parse_constant=_refuse_constant)
    except ValueError as error:
        raise InvalidSchema(reason=f"it is not JSON: {error}") from None


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON value")


def compact(value: Any, *, normalize: bool) -> str:
    """Return JSON without whitespace, with sorted keys if `normalize`. Raises InvalidSchema."""
    try:
        text = json.dumps(
            value, separators=(",", ":"), ensure_ascii=False, sort_keys=normalize, allow_nan=False
        )
        text.encode()
    except ValueError as error:  # a number that is too large, or a lone surrogate
        raise InvalidSchema(reason=str(error)) from None
    return text
