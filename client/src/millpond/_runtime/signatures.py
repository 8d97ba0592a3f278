"""Gives methods that forward their options a full signature, for `help()` and completion."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import update_wrapper
from importlib import import_module
from typing import Any, TypeVar, cast

from millpond._core.option_names import with_checked_options
from millpond._platform.deferred_imports import importing

F = TypeVar("F", bound=Callable[..., Any])


def shows_options_of(*made: str) -> Callable[[F], F]:
    """Show a method with the arguments of the classes that it instantiates, without the connection.

    The method then rejects any other option. `made` has the classes' dotted names. They are imported when the
    method is first called or inspected.
    """

    def show(method: F) -> F:
        return with_checked_options(cast("F", _Forwarding(method, made)))

    return show


class _Forwarding:
    """A method whose signature is computed on request, which a plain function cannot offer."""

    def __init__(self, method: Callable[..., Any], made: tuple[str, ...]) -> None:
        update_wrapper(self, method)
        self._method = method
        self._made = made

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._method(*args, **options)

    @property
    def __signature__(self) -> inspect.Signature:
        shown: dict[str, inspect.Parameter] = {}
        for path in self._made:
            module, _, name = path.rpartition(".")
            with importing:
                each = getattr(import_module(module), name)
            shown = {**inspect.signature(each.__init__).parameters, **shown}
        options = [
            option
            for name, option in sorted(shown.items(), key=lambda item: item[1].kind)
            if name != "connection" and option.kind is not inspect.Parameter.VAR_KEYWORD
        ]
        return inspect.Signature(options, return_annotation=self._method.__annotations__["return"])
