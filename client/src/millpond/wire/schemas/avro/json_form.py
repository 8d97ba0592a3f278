"""Avro values as plain JSON, and back.

A union is its value, a decimal is text, a time is ISO 8601, and bytes are {"base64": "…"}. Where a union has
several records or maps, they are named: {"shop.Refund": {…}}.
"""

from __future__ import annotations

import math
import re
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal, Inexact
from functools import partial
from typing import Any, Final

from millpond.wire.schemas.avro.mismatch import Mismatch
from millpond.wire.schemas.avro.schema import Logical, Type
from millpond.wire.schemas.avro.writing import FLOATS

DIGITS_MAX: Final = 1000
"""Decimals of a greater precision stay bytes, since converting digits takes quadratic time."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNITS: Final = {
    "date": timedelta(days=1),
    "millis": timedelta(milliseconds=1),
    "micros": timedelta(microseconds=1),
}
"""By the last word of a logical type. Nanoseconds stay numbers, since `datetime` would lose digits."""
_BELOW_MICROSECONDS: Final = re.compile(r"[.,]\d{6}0*[1-9]")
"""Digits that `fromisoformat` would drop."""
_NOT_FINITE: Final = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


def _unit_of(logical: Logical | None) -> timedelta | None:
    return None if logical is None else _UNITS.get(logical.name.rpartition("-")[2])


def _decimal_of(its: Type) -> Logical | None:
    return its.logical if its.logical is not None and 0 < its.logical.precision <= DIGITS_MAX else None


# --- to JSON --------------------------------------------------------------------------------------------


def to_json(its: Type) -> Callable[[Any], Any] | None:
    """Return the function, if one is needed, that makes JSON of a primitive or fixed type's values."""
    if (decimal := _decimal_of(its)) is not None:
        return partial(_decimal_text, decimal.scale)
    if (unit := _unit_of(its.logical)) is not None:
        return partial(_time_text, str(its.logical), unit)
    if its.kind in FLOATS:
        return partial(_number, its.kind)
    return _base64 if its.kind in ("bytes", "fixed") else None


def _base64(data: bytes) -> dict[str, str]:
    return {"base64": b64encode(data).decode()}


def _decimal_text(scale: int, data: bytes) -> Any:
    if len(data) > DIGITS_MAX:
        return _base64(data)
    return f"{Decimal(f'{int.from_bytes(data, signed=True)}e-{scale}'):f}"


def _time_text(name: str, unit: timedelta, number: int) -> str | int:
    """Return a time as text, or as its number if it is outside the years 1 to 9999, or outside a day."""
    try:
        moment = _EPOCH + number * unit
    except OverflowError:
        return number
    if name == "date":
        return moment.date().isoformat()
    text = moment.replace(tzinfo=None).isoformat(
        timespec="milliseconds" if "millis" in name else "microseconds"
    )
    if name.startswith("time-"):
        return text.partition("T")[2] if moment.date() == _EPOCH.date() else number
    return text if name.startswith("local-") else f"{text}Z"


def _number(kind: str, number: float) -> float | str:
    if not math.isfinite(number):
        return _NOT_FINITE[repr(number)]
    if kind == "float" and abs(number) < 1e38:  # 0.1, and not 0.10000000149011612
        short = float(f"{number:.7g}")
        layout = FLOATS[kind]
        return short if layout.pack(short) == layout.pack(number) else float(f"{number:.9g}")
    return number


# --- from JSON ------------------------------------------------------------------------------------------


def from_json(its: Type, value: Any) -> Any:
    """Convert JSON, parsed with Decimal for fractions, to what a primitive or fixed type stores. Raises
    ValueError and ArithmeticError.
    """
    if its.kind in ("bytes", "fixed"):
        if isinstance(value, dict) and value.keys() == {"base64"} and isinstance(value["base64"], str):
            return b64decode(value["base64"], validate=True)
        if (decimal := _decimal_of(its)) is None:
            raise Mismatch(f'a value of {its} is written as {{"base64": "…"}}')
        return (
            _decimal_bytes(decimal, its.size, Decimal(value)) if type(value) in (str, int, Decimal) else value
        )
    if isinstance(value, str) and (unit := _unit_of(its.logical)) is not None:
        return _time_number(str(its.logical), unit, value)
    if its.kind in FLOATS and value in _NOT_FINITE.values():
        return float(value)
    if its.kind in FLOATS and isinstance(value, Decimal) and math.isfinite(number := float(value)):
        return number
    return value


def _decimal_bytes(decimal: Logical, size: int, number: Decimal) -> bytes:
    exact = Context(prec=decimal.precision, traps=[Inexact])
    # With more digits than the precision, `quantize` returns NaN, which `int` refuses.
    unscaled = int(
        number.quantize(Decimal(f"1e-{decimal.scale}"), context=exact).scaleb(decimal.scale, exact)
    )
    return unscaled.to_bytes(size or (unscaled + (unscaled < 0)).bit_length() // 8 + 1, signed=True)


def _time_number(name: str, unit: timedelta, text: str) -> int:
    if name == "date":
        moment = datetime.combine(date.fromisoformat(text), time())
    elif name.startswith("time-"):
        moment = datetime.combine(_EPOCH, time.fromisoformat(text))
    else:
        moment = datetime.fromisoformat(text)
    if (needs_zone := name.startswith("timestamp-")) != (moment.tzinfo is not None):
        raise Mismatch(f"a {name} {'needs a time zone, such as Z' if needs_zone else 'has no time zone'}")
    number, rest = divmod((moment if needs_zone else moment.replace(tzinfo=UTC)) - _EPOCH, unit)
    if rest or _BELOW_MICROSECONDS.search(text):
        raise Mismatch(f"a {name} has no fractions of a {'milli' if 'millis' in name else 'micro'}second")
    return number
