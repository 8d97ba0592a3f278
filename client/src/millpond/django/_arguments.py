"""Stores the arguments of Django's tasks so that the function gets them as its caller gave them.

As for any job, arguments are stored by name. A note of the job says how many were given by position.

A decorator may take other arguments than the function that it wraps. If a call fits only the decorator's
signature, its keyword arguments are stored by name, and its positional arguments as a list under `UNNAMED`.

If a decorator adds or removes arguments, callers should pass by keyword those that `unique`, `limit`, `rate`
or `fair` name. Otherwise a job can get the wrong key, and `enqueue` warns of that.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec import Raw

from millpond import tasks
from millpond._jobs.call import NULL, TaskCall, encode, fields_of
from millpond.django.framework import Task, normalize_json
from millpond.tasks.signature import Signature
from millpond.wire.errors import InvalidArguments

UNNAMED: Final = "*"


def plain(value: object) -> Any:
    """Return a value that Django accepts as it would come back from JSON. Raises TypeError and ValueError."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False), object_pairs_hook=_object_of)


def _object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("two keys of a dict are the same string in JSON")
    return found


def signature_of(task: Task[Any, Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the parameters that callers give. Django passes plain JSON, whatever the annotations say."""
    parameters = list(inspect.signature(task.func, follow_wrapped=follow_wrapped).parameters.values())
    if task.takes_context and parameters and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    return inspect.Signature([each.replace(annotation=each.empty) for each in parameters])


class DjangoSignature(Signature):
    """The signature of `own`, the app's task that runs the Django task `task`."""

    def __init__(self, own: tasks.Task[Any, Any], task: Task[Any, Any]) -> None:
        super().__init__(own.name, own.function, bytes_max=own.app.value_bytes_max)
        self._outer = signature_of(task, follow_wrapped=False)
        info = own.settings.info
        limit = own.settings.limit
        templates = info.unique, info.fair, info.order, None if limit is None else limit.key
        self._keyed = {path[0] for each in templates for path in fields_of(each or "")}
        self._unwarned = set(self._keyed if hasattr(task.func, "__wrapped__") else ())

    def bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        try:
            return super().bound(args, kwargs)
        except InvalidArguments:
            with suppress(TypeError):
                return self._outer.bind(*args, **kwargs)
            raise

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[bytes, Raw]:
        bound = self.bound(args, kwargs)
        named = bound.arguments
        if bound.signature is self._outer:
            for name in self._keyed - kwargs.keys():
                reason = "a template names it, and a decorator changes the arguments; pass it by keyword"
                raise InvalidArguments(task=self._task, argument=name, reason=reason)
            if UNNAMED in kwargs:
                raise InvalidArguments(task=self._task, argument=UNNAMED, reason="it is not a name")
            named = {UNNAMED: args, **kwargs}
        elif guessed := self._unwarned & named.keys() - kwargs.keys():
            self._unwarned -= guessed
            what = "%s has a decorator; if that adds arguments, pass %s by keyword, or jobs get wrong keys"
            logging.getLogger("millpond").warning(what, self._task, " and ".join(sorted(guessed)))
        return encode({str(name): self._json_of(name, value) for name, value in named.items()}), NULL

    def _json_of(self, name: str, value: object) -> Raw:
        try:
            return Raw(encode(plain(value)))
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArguments(task=self._task, argument=name, reason=str(error)) from None

    def decode(
        self, arguments: bytes | Raw, shape: Raw = NULL, *, is_strict: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        if not bytes(arguments).startswith(b"{" + encode(UNNAMED)):
            return super().decode(arguments, shape, is_strict=is_strict)
        kwargs = json.loads(bytes(arguments))
        self.bound(args := tuple(kwargs.pop(UNNAMED)), kwargs)
        return args, kwargs


def as_given(
    task: Task[Any, Any], call: TaskCall, *, is_shown: bool = False
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of a job as its caller gave them, as far as today's parameters allow that.

    With `is_shown`, the arguments are for a `TaskResult`, which takes only JSON. A gap between positional
    arguments is then filled with None, not with the parameter's default.
    """
    kwargs = json.loads(bytes(call.arguments)) or {}
    if UNNAMED in kwargs:
        return kwargs.pop(UNNAMED), kwargs
    args: list[Any] = []
    parameters = list(signature_of(task).parameters.values())
    wanted = call.notes.get("positional", 0 if is_shown else len(parameters))
    nameless = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_POSITIONAL
    last = max(
        (at for at, it in enumerate(parameters) if it.kind in nameless and it.name in kwargs), default=-1
    )
    for index, each in enumerate(parameters):
        if each.kind is each.VAR_KEYWORD:
            more = kwargs.pop(each.name, {})
            kwargs |= more
        elif each.kind is each.VAR_POSITIONAL:
            args += kwargs.pop(each.name, [])
        elif index <= last:
            args.append(kwargs.pop(each.name, None if is_shown else each.default))
        elif each.kind is not each.KEYWORD_ONLY and each.name in kwargs and len(args) == index < wanted:
            args.append(kwargs.pop(each.name))
    return args, kwargs
