"""Rejects a value that would not arrive as it was sent. Each *rule* judges one of its `pairs`.

These are no changes: a conversion to the annotated type that loses nothing, such as from 0 to `Decimal(0)`;
another container with the same items, such as a list for a tuple; and the fields that a model excludes.
Outside models, as in a plain `dict`, a value may also arrive in its JSON form, such as a string for a time.

What a program's serializer writes is its author's choice, if writing the read value gives the same bytes.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Literal, NamedTuple

from millpond._serde.arrays import is_numpy
from millpond._serde.core_schemas import serialized_fields, written_field
from millpond._serde.fields import MISSING, all_parts, has_fields, is_base_model
from millpond._serde.model_unions import Rivals
from millpond._serde.models import json_names, pydantic_config
from millpond._serde.pairs import SEQUENCES, Pair, aligned_items, all_pairs
from millpond._serde.strings import is_string_like, plain_string
from millpond._serde.unknown_fields import unless_accepted
from millpond.wire.time_subclasses import TIME_CLASSES, plain_time

_NUMBERS: Final = (int, float, Decimal)
_JSON_FORMS: Final = (str, int, float, list, dict)
_GENERATED_METHODS: Final = ("__create_fn__.", "BaseModel.", "RootModel.")
"""How the qualified names of the methods from `dataclasses` and Pydantic start."""
_SHOWN_CHARACTERS_MAX: Final = 120
"""How much of a value an error shows."""


class Change(NamedTuple):
    """What a rule has found."""

    reason: str
    chosen_by: Literal["any serializer", "field serializer", "nobody"] = "field serializer"
    """Which serializers may have meant it. That of a whole model often just passes its fields on."""


Rule = Callable[[Pair], Change | None]

_CHANGED: Final = Change(
    "make validators, serializers and `__post_init__` leave a converted value unchanged, and give defaults "
    "in their converted form",
    "any serializer",
)


def compare(sent: Any, read: Any, rules: Iterable[Rule]) -> None:
    """Raise ValueError for the first change that a rule finds, with both values, the remedy and the path."""
    for pair in all_pairs(sent, read):
        for rule in rules:
            if (change := rule(pair)) is not None:
                _reject_unless_chosen(pair, change)


def _reject_unless_chosen(pair: Pair, change: Change) -> None:
    shown = both_values(pair.sent, pair.read)
    part = pair
    while (holder := part.parent) is not None:
        kind: Any = type(holder.read)
        is_own = serialized_fields(kind).get(part.label)
        if is_own is not None and isinstance(holder.sent, kind):
            first, second = (written_field(kind, each, part.label) for each in (holder.sent, holder.read))
            may_choose = change.chosen_by == "any serializer" or (is_own and change.chosen_by != "nobody")
            if first == second and may_choose:
                return
            shown = both_values(first.decode(), second.decode())  # a serializer may hide the value itself
        if pydantic_config(kind).get("hide_input_in_errors"):
            shown = "a reader would get another value"
        part = holder
    raise ValueError(f"{shown}: {change.reason} - at `{pair.path}`")


def both_values(sent: object, read: object) -> str:
    """Say what was sent and what would arrive, for an error."""
    if _is_secret(sent) or _is_secret(read):
        return "a reader would get another secret"
    return f"{_shown(sent)} would arrive as {'nothing' if read is MISSING else _shown(read)}"


def _shown(value: object) -> str:
    text = str(value) if isinstance(value, TIME_CLASSES) else repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else f"{text[:_SHOWN_CHARACTERS_MAX]}..."


def _is_secret(value: object) -> bool:
    return hasattr(type(value), "get_secret_value")


# --- rules ----------------------------------------------------------------------------------------------


def lost_float(pair: Pair) -> Change | None:
    """Find NaN and infinity, which are written as null."""
    return Change(f"JSON has no {pair.sent}") if pair.read is None and _is_not_finite(pair.sent) else None


def lost_contents(pair: Pair) -> Change | None:
    """Find what Pydantic does not write, or does not read again."""
    sent, read, name, holder = pair
    if _is_secret(sent) and _is_secret(read) and sent != read:
        return Change("a secret is written as asterisks unless it has a serializer", "nobody")
    if hasattr(type(sent), "__next__") or hasattr(type(read), "__next__"):
        return Change("an iterator can be read only once; use a list")
    if holder is None or not (is_base_model(holder.sent) and is_base_model(holder.read)):
        return None
    if name in holder.read.model_fields_set or sent == (None if read is MISSING else read):
        return None
    reason = "a field would be lost: it belongs to a subclass, or is written under a name that is not read"
    return Change(reason, "field serializer" if read is MISSING else "any serializer")


def lost_key(pair: Pair) -> Change | None:
    """Find a key that a `TypedDict` lacks."""
    if pair.read is not MISSING or pair.parent is None:
        return None
    are_mappings = isinstance(pair.parent.sent, Mapping) and isinstance(pair.parent.read, Mapping)
    return Change("a reader would not get this key; declare or remove it") if are_mappings else None


def other_member(rivals: Rivals, pair: Pair) -> Change | None:
    """Find a member of a union that would be read as another member."""
    sent, read = type(pair.sent), type(pair.read)
    others = rivals.get(read, ())
    if others and next((kind for kind in sent.__mro__ if kind is read or kind in others), None) in others:
        reason = f"{sent.__name__} would be read as {read.__name__}; give the union a discriminator"
        return Change(reason, "nobody")
    return None


def other_bytes(pair: Pair) -> Change | None:
    """Find `bytes` that differ in the two libraries' readings of a record."""
    if isinstance(pair.sent, bytes | bytearray) and pair.read is not MISSING and pair.sent != pair.read:
        return Change(
            "the record does not show whether its bytes are Base64, as before the class gained a field that "
            "needs Pydantic, or text; annotate them as pydantic.Base64Bytes, or for text declare the class "
            "with pydantic.dataclasses.dataclass",
            "nobody",
        )
    return None


def any_change(pair: Pair) -> Change | None:
    """Find any other difference. A job's values need no such rule, since their shapes restore them."""
    if pair.read is MISSING:
        return lost_key(pair) or _unknown_field(pair)
    if _is_in_json_form(pair.parent):
        return None
    if reason := _lost_nanoseconds(pair.sent):
        return Change(reason, "any serializer")
    sent, read = _unwrapped(pair.sent), _unwrapped(pair.read)
    if is_other_model(sent, read):
        one, other = type(sent).__name__, type(read).__name__
        return Change(f"{one} would be read as {other}; convert it, or use the union {other} | {one}")
    if isinstance(sent, SEQUENCES) and isinstance(read, SEQUENCES):
        is_set = isinstance(read, set | frozenset)
        sent_count, read_count = map(len, aligned_items(sent, read) if is_set else (sent, read))
        has_defaults = hasattr(read, "_fields") and read_count > sent_count
        return None if sent_count == read_count or has_defaults else _CHANGED
    has_parts = has_fields(type(read)) or (isinstance(sent, Mapping) and isinstance(read, Mapping))
    if has_parts or is_numpy(type(sent)) or is_numpy(type(read)):  # `arrays` checks its own conversions
        return None
    return None if _is_same(sent, read) else _other_scalar(sent, read, pair.model)


def _other_scalar(sent: Any, read: Any, model: object) -> Change | None:
    if isinstance(sent, Enum) and pydantic_config(type(model)).get("use_enum_values"):
        return None if _is_same(sent.value, read) else _CHANGED
    if type(sent) is type(read) or type(read) not in _JSON_FORMS:
        return _CHANGED
    if model is None and not isinstance(read, float):  # a float has rounded an integer
        return None
    names = f"{type(sent).__name__} would be read as {type(read).__name__}"
    return Change(f"{names}; annotate the field with its class, or convert it")


def _unknown_field(pair: Pair) -> Change | None:
    assert pair.parent is not None
    sent, model = pair.parent.sent, pair.parent.read
    if not has_fields(type(model)):
        return None
    if isinstance(sent, Mapping):
        is_declared = pair.label in (json_names(type(model)) or ())
        is_lost = not is_declared and unless_accepted(model, pair.label)
    else:
        is_lost = has_fields(type(sent)) and pair.sent is not None
    remedy = "add it to the class, or send only the class's fields"
    return Change(f"{type(model).__name__} has no such field; {remedy}") if is_lost else None


def _is_in_json_form(pair: Pair | None) -> bool:
    """Whether this is a model that is read as a dict or a list, or a part of one."""
    while pair is not None and not (isinstance(pair.read, dict | list) and has_fields(type(pair.sent))):
        pair = pair.parent
    return pair is not None


def is_other_model(sent: object, read: object) -> bool:
    """Whether both are models, and neither is a subclass of the other, or another version with its name."""
    if type(sent) is type(read) or isinstance(sent, type(read)) or isinstance(read, type(sent)):
        return False
    kinds = type(sent), type(read)
    are_models = all(map(has_fields, kinds)) or all(hasattr(kind, "_fields") for kind in kinds)
    return are_models and len({kind.__name__.partition("[")[0] for kind in kinds}) > 1


def _unwrapped(value: Any) -> Any:
    if _is_secret(value):
        value = value.get_secret_value()
    return plain_string(value) if is_string_like(value) else plain_time(value)


def _is_same(sent: Any, read: Any) -> bool:
    """Compare two values that have no parts."""
    if sent is None or read is None:
        return sent is read
    if isinstance(sent, float) and isinstance(read, Decimal):
        sent = Decimal(str(sent))  # 0.1 stands for its digits, not for its binary value
    if isinstance(sent, Decimal) and isinstance(read, float):
        read = Decimal(str(read))
    if isinstance(sent, _NUMBERS) and isinstance(read, _NUMBERS):
        return str(sent) == str(read) or sent == read  # NaN is unequal to itself
    if isinstance(sent, str) and isinstance(read, bytes | bytearray):
        return sent.encode() == read
    if isinstance(sent, datetime) and str(sent) == str(read):
        return True  # in the hour that repeats when summer time ends, `==` is false between zones
    if type(sent) is type(read):
        if sent == read:
            return True
        has_no_equality = inspect.getattr_static(sent, "__eq__") is object.__eq__ and not isinstance(
            sent, Enum
        )
        return has_no_equality or repr(sent) == repr(read)
    # Otherwise the annotation has converted the value, unless the reader is left with its JSON form.
    return type(read) not in _JSON_FORMS or sent == read


# --- checks of a value alone ----------------------------------------------------------------------------


def _is_not_finite(value: object) -> bool:
    return isinstance(value, float) and not math.isfinite(value)


def non_finite_floats(value: object) -> Iterator[str]:
    """Yield an error message for each NaN or infinity in a value."""
    return (f"JSON has no {part} - at `{path}`" for path, part in all_parts(value) if _is_not_finite(part))


def check_no_set(key: object) -> None:
    """Raise TypeError for a set: each process may order it differently, and so write another key."""
    for path, part in all_parts(key):
        if isinstance(part, set | frozenset):
            raise TypeError(f"a key cannot hold a set, whose order varies; use a sorted tuple - at `{path}`")


def check_no_nanoseconds(value: object) -> None:
    """Raise ValueError for a time of pandas that its base class cannot hold."""
    if reason := _lost_nanoseconds(value):
        raise ValueError(reason)


def _lost_nanoseconds(value: object) -> str:
    # NaT has NaN for nanoseconds.
    if isinstance(value, TIME_CLASSES) and getattr(value, "nanosecond", getattr(value, "nanoseconds", 0)) > 0:
        return f"a reader would not get the nanoseconds of {value}; use .as_unit('us')"
    return ""


def has_partial_equality(kind: type) -> bool:
    """Whether instances of a class may be equal although their fields differ."""
    if dataclasses.is_dataclass(kind) and not all(field.compare for field in dataclasses.fields(kind)):
        return True
    code = getattr(kind.__eq__, "__code__", None)
    is_hand_written = code is not None and not code.co_qualname.startswith(_GENERATED_METHODS)
    return is_hand_written and has_fields(kind)
