"""Gives methods that forward their options a full signature, for `help()` and completion."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from millpond._core.option_names import with_checked_options

F = TypeVar("F", bound=Callable[..., Any])


def shows_options_of(*made: type) -> Callable[[F], F]:
    """Show a method with the arguments of the classes that it instantiates, without the connection.

    The method then rejects any other option.
    """

    def show(method: F) -> F:
        shown: dict[str, inspect.Parameter] = {}
        for each in made:
            parameters = inspect.signature(each.__init__).parameters  # type: ignore[misc]  # only inspected
            shown = {**parameters, **shown}
        options = [
            option
            for name, option in sorted(shown.items(), key=lambda item: item[1].kind)
            if name != "connection" and option.kind is not inspect.Parameter.VAR_KEYWORD
        ]
        signature = inspect.Signature(options, return_annotation=method.__annotations__["return"])
        method.__signature__ = signature  # type: ignore[attr-defined]  # read by `inspect`
        return with_checked_options(method)

    return show
