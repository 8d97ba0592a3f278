"""Speeds up the imports with which a broker, a gateway or `millpond produce` starts.

They take most of its start-up time.
"""

from __future__ import annotations

import dataclasses
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

_Function = Callable[..., Any]


@contextmanager
def loading(*, without: str | None = None) -> Iterator[None]:
    """Speed up the imports in the block, and exempt all objects that then exist from garbage collection.

    Use it only in a process that runs no code of users: an exempt object may never be finalized, so a user's
    open file might not be flushed at exit. `without` names a package that a library would import if it found
    it, and that we have no use for.
    """
    with ExitStack() as undo:
        # Modules live until the end. Garbage collection while they load would take a quarter of the start.
        if gc.isenabled():
            gc.disable()
            undo.callback(gc.enable)
        # Python 3.11 and 3.12 compile each method of a dataclass by itself, and most are never called. Later
        # versions compile them together, and lack this function.
        if (create := vars(dataclasses).get("_create_fn")) is not None:
            vars(dataclasses)["_create_fn"] = partial(_compiled_at_first_call, create)
            undo.callback(setattr, dataclasses, "_create_fn", create)
        if without is not None and without not in sys.modules:
            sys.modules[without] = None  # type: ignore[assignment]  # makes its import fail
            undo.callback(sys.modules.pop, without)
        yield
        gc.freeze()


def _compiled_at_first_call(
    create: Callable[..., _Function], name: str, *text: Any, **names: Any
) -> _Function:
    """Return a placeholder for the method that `create` makes, which compiles the method at its first call.
    That needs no file to be opened.
    """
    # The signature of `__init__` is inspected, so it is compiled at once.
    if name == "__init__":
        return create(name, *text, **names)
    compiled = cache(partial(create, name, *text, **names))

    def placeholder(self: object, *arguments: object) -> Any:
        method = compiled()
        for owner in type(self).__mro__:
            if vars(owner).get(name) is placeholder:
                setattr(owner, name, method)  # so later calls cost nothing extra
        return method(self, *arguments)

    placeholder.__name__ = name
    return placeholder
