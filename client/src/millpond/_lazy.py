"""Names of a package that are imported when they are first used, so that importing it costs little."""

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def at_first_use(package: str, name: str, homes: Mapping[str, str]) -> Any:
    """Return the name from the module that `homes` gives for it, or else the package's module of that name.

    So `except millpond.errors.UnknownTopic` needs no import of its own. Raises AttributeError.
    """
    if name in homes:
        value = getattr(import_module(homes[name]), name)
        setattr(import_module(package), name, value)
        return value
    if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}") is not None:
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
