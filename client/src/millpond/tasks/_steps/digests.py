"""Makes a digest of a child's call, by which a later pass recognises the call although its JSON may differ.

A digest leaves out the order of sets and dicts, and all parameters and fields that have their defaults. So a
release may add a parameter or a field with a default, and may rename the task if it keeps the old name as an
alias.

Digests are stored, so the way in which they are made must not change. `children` is the caller.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import Struct, json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.history import digest_of
from millpond._serde.models import is_pydantic
from millpond.tasks.task import Task
from millpond.wire.errors import InvalidArguments

DIGITS: Final = 16

_NO_DEFAULT: Final = object()
_EMPTY: Final = (list, dict, set, tuple)
"""The only default factories that are called. Others may give another value each time."""


def digests_of(call: TaskCall, task: Task[Any, Any] | None) -> list[str]:
    """Return the digest of a call, and those that it had under the earlier names of its task."""
    arguments = json.decode(call.arguments)
    if task is None:
        return [digest_of(call.task, _normalized(arguments))[:DIGITS]]

    defaults = {
        parameter.name: parameter.default for parameter in task.info.parameters if not parameter.is_required
    }
    given = {name: value for name, value in arguments.items() if value != defaults.get(name, _NO_DEFAULT)}
    # In JSON, a set looks like a list and a model like a dict. Only the decoded values tell them apart.
    if any(isinstance(value, list | dict) for value in given.values()):
        with suppress(InvalidArguments):
            typed = task.signature.bound(*task.signature.decode(call.arguments)).arguments
            given = {name: typed.get(name, value) for name, value in given.items()}
    normalized = _normalized(given)
    return [digest_of(name, normalized)[:DIGITS] for name in (task.name, *task.info.aliases)]


def _normalized(value: Any) -> Any:
    """Return a value without its fields that have their defaults, and with its sets and dicts sorted."""
    defaults = _fields_of(value)
    if defaults is not None:
        fields = {name: getattr(value, name, None) for name in defaults}
        value = {name: field for name, field in fields.items() if field != defaults[name]}
    if isinstance(value, Mapping):
        return sorted(([_normalized(key), _normalized(item)] for key, item in value.items()), key=encode)
    if isinstance(value, set | frozenset):
        return sorted(map(_normalized, value), key=encode)
    if isinstance(value, list | tuple):
        return [_normalized(item) for item in value]
    return msgspec.to_builtins(value, enc_hook=_text_of)


def _text_of(value: object) -> str:
    """Return a text for a value of a type that only Pydantic knows. The default text of an object has its
    address, which differs between passes, so the name of its class stands for that.
    """
    has_text = type(value).__str__ is not object.__str__
    return str(value) if has_text else type(value).__name__


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Return the default of each field of a model, or None for any other value."""
    if isinstance(value, Struct):
        return {
            field.name: _default(field.default, field.default_factory)
            for field in msgspec.structs.fields(value)
        }
    if is_pydantic(type(value)) and hasattr(value, "model_fields_set"):
        fields = type(value).model_fields.items()
        extra = dict.fromkeys(value.model_extra or (), _NO_DEFAULT)
        return {name: _default(field.default, field.default_factory) for name, field in fields} | extra
    if dataclasses.is_dataclass(value):
        return {
            field.name: _default(field.default, field.default_factory) for field in dataclasses.fields(value)
        }
    return None


def _default(default: Any, factory: Any) -> Any:
    return factory() if factory in _EMPTY else default
