"""Hides the private parts of asyncio and anyio from the SDK's steps, as a later version of Python might."""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

STEPS = "millpond.tasks._steps"


def _public_getattr(owner, name, *default):
    """The linter lets the SDK read a private name only through `getattr`."""
    is_private = name.startswith("_") and not name.endswith("__")
    return getattr(object() if is_private else owner, name, *default)


@contextmanager
def private_names_hidden():
    """The frames in which tasks wait go too, since their functions and variables are private names."""
    with ExitStack() as stack:
        stack.enter_context(patch(f"{STEPS}.concurrency.branches.frames_of", lambda _task: []))
        for name in [name for name in sys.modules if name.startswith(STEPS)]:
            stack.enter_context(patch.object(sys.modules[name], "getattr", _public_getattr, create=True))
        yield
