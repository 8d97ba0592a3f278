"""Pairs each part of a value that is *sent* with the part that is *read* from its JSON.

Everything that compares the two goes through this module: `value_changes` finds what a reader would miss,
and a job's values get a shape that restores it.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple

from millpond._serde.fields import MISSING, fields_of, has_fields, is_base_model, label_of, parts_of
from millpond._serde.models import json_names

SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_SCALARS: Final = frozenset((str, int, float, bool, Decimal, type(None)))


class Pair(NamedTuple):
    """A part as it was sent, and as it was read. `read` is `MISSING` if the reader has no such part."""

    sent: Any
    read: Any
    label: str = "$"
    parent: Pair | None = None

    @property
    def path(self) -> str:
        return self.label if self.parent is None else f"{self.parent.path}.{self.label}"

    @property
    def model(self) -> Any:
        """The innermost model that was read around this part, or None. A root model does not count."""
        if self.parent is None:
            return None
        holder = self.parent.read
        return holder if has_fields(type(holder)) and not _is_root(holder) else self.parent.model


def all_pairs(sent: Any, read: Any) -> Iterator[Pair]:
    """Yield the pairs at any depth, each before its parts. Equal scalars and excluded fields are left out."""
    to_visit = [Pair(sent, read)]
    while to_visit:
        pair = to_visit.pop()
        sent, read = pair.sent, pair.read
        if _is_root(sent) != _is_root(read) and read is not MISSING:
            sent, read = (each.root if _is_root(each) else each for each in (sent, read))
            to_visit.append(pair._replace(sent=sent, read=read))
            continue
        yield pair
        parts = []
        if isinstance(sent, SEQUENCES) and isinstance(read, SEQUENCES):
            sent, read = aligned_items(sent, read)
        elif isinstance(sent, Mapping) and isinstance(read, Mapping):
            read = dict(read)
            keys = paired_keys(sent, read).items() if sent.keys() != read.keys() else ()
            parts = [Pair(key, it, str(key), pair) for key, it in keys if it is not MISSING and key != it]
        elif not (has_fields(type(read)) or (has_fields(type(sent)) and isinstance(read, dict | list))):
            continue
        fields = fields_of(type(read)) or fields_of(type(sent))
        for label, (one, other) in paired_parts(sent, read).items():
            if type(one) is type(other) and type(one) in _SCALARS and one == other:
                continue
            field = fields.get(label) or fields_of(type(sent)).get(label)
            if field is None or field.is_sent:
                parts.append(Pair(one, other, label, pair))
        to_visit += reversed(parts)


def paired_parts(sent: Any, read: Any) -> dict[str, tuple[Any, Any]]:
    """Return each part of `sent` with its counterpart or `MISSING`, by the label that it has in `read`."""
    if isinstance(sent, Mapping) and isinstance(read, dict):
        return {
            label_of(key if it is MISSING else it): (sent[key], read.get(it, MISSING))
            for key, it in paired_keys(sent, read).items()
        }
    if isinstance(sent, Mapping):  # the annotation has made a model of it
        names = json_names(type(read)) or {}
        parts = {names.get(key) or str(key): part for key, part in sent.items()}
    else:
        parts = parts_of(sent)
        for name in fields_of(type(sent)):  # a row may load its columns on demand
            if name not in parts and hasattr(sent, name):
                parts[name] = getattr(sent, name)
        if isinstance(read, dict):  # a model in its JSON form
            parts = {key: parts[it] for key, it in (json_names(type(sent)) or {}).items() if it in parts}
    read_parts = parts_of(read)
    return {label: (part, read_parts.get(label, MISSING)) for label, part in parts.items()}


def paired_keys(sent: Mapping[Any, Any], read: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the key that each key was read as, or `MISSING`. Converted keys are paired by position."""
    own = {key: key for key in read}
    converted = (key for key in read if key not in sent)
    return {key: own[key] if key in own else next(converted, MISSING) for key in sent}


def aligned_items(sent: Any, read: Any) -> tuple[list[Any], list[Any]]:
    """Return the items of two collections in the same order. Those that two sets share are left out."""
    if isinstance(read, set | frozenset):
        with suppress(TypeError):  # an item that was sent may be unhashable
            sent, read = set(sent) - read, read - set(sent)
        return sorted(sent, key=_sort_key), sorted(read, key=_sort_key)
    if isinstance(sent, list | tuple) and isinstance(read, list):
        with suppress(TypeError):  # as above
            if len(sent) == len(read) and list(set(sent)) == read != list(sent):
                return read, read  # a validator removes duplicates with a set, which has no order
    return list(sent), list(read)


def _sort_key(item: object) -> str:
    return str(item.value if isinstance(item, Enum) else item)


def _is_root(value: object) -> bool:
    return getattr(type(value), "__pydantic_root_model__", False)


def read_back(value: object, data: bytes, load: Callable[[bytes], Any]) -> tuple[bytes, Any]:
    """Return a value's JSON, and what `load` reads from it.

    No library checks the default in `note: str = None`, but each rejects `null` there. So if `data` cannot be
    read, the fields that have the default None are omitted, and any reader fills them in.
    """
    try:
        return data, load(data)
    except ValueError:
        if b"null" not in data:
            raise
    data = _edited(value, data, _omit_none_defaults)
    return data, load(data)


def with_sorted_sets(value: object, data: bytes) -> bytes:
    """Return a value's JSON with each set in an order that is the same in all processes."""
    return _edited(value, data, _sort_set)


def _edited(value: object, data: bytes, edit: Callable[[Any, Any], None]) -> bytes:
    parsed = json.loads(data)
    for pair in reversed(list(all_pairs(value, parsed))):
        edit(pair.sent, pair.read)
    return json.dumps(parsed, separators=(",", ":"), ensure_ascii=False).encode()


def _omit_none_defaults(model: Any, written: Any) -> None:
    fields = fields_of(type(model))
    given = model.model_fields_set if is_base_model(model) else ()
    for key, name in (json_names(type(model)) or {}).items() if isinstance(written, dict) else ():
        default = fields[name].default if name in fields else MISSING
        has_default = getattr(default, "default", default) is None  # a dataclass may have a `pydantic.Field`
        if has_default and name not in given and getattr(model, name, None) is written.get(key) is None:
            written.pop(key, None)


def _sort_set(items: Any, written: Any) -> None:
    if isinstance(items, set | frozenset) and isinstance(written, list):
        written.sort(key=json.dumps)
