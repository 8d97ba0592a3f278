"""Names of a package that are imported when they are first used, so that importing it costs little."""

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def at_first_use(package: str, name: str, homes: Mapping[str, str]) -> Any:
    """Import and return `package.name`: from the module that `homes` names for it, or else as a submodule.

    The second case is why `except millpond.errors.UnknownTopic` needs no import of its own. Raises
    AttributeError.
    """
    if name in homes:
        value = getattr(import_module(homes[name]), name)
        # Later lookups find it in the package, and do not come here.
        setattr(import_module(package), name, value)
        return value
    if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}") is not None:
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
