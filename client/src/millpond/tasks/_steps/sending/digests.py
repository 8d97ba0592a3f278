"""Makes a digest of a child's call, by which a later pass recognises the call although its JSON may differ.

A digest leaves out the order of sets and dicts, and all parameters and fields that have their defaults. So a
release may add a parameter or a field with a default, and may rename the task if it keeps the old name as an
alias.

Digests are stored, so the way in which they are made must not change. `children` is the caller.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.history import digest_of
from millpond._serde.fields import fields_of, is_base_model
from millpond._serde.models import is_model
from millpond.tasks.task import Task
from millpond.wire.errors import InvalidArguments

DIGITS: Final = 16

_NO_DEFAULT: Final = object()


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
    if value is None or type(value) in (str, int, float, bool):
        return value
    if is_model(type(value)):
        defaults = {name: field.default for name, field in fields_of(type(value)).items()}
        if is_base_model(value):
            defaults |= dict.fromkeys(value.model_extra or (), _NO_DEFAULT)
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
