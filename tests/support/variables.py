"""Shows whether the local variables of failed jobs are freed without the collector of cycles."""

import gc
import threading
import weakref
from contextlib import contextmanager


class Loader:
    """`alive` has the local variable of each call of `fail` that something still keeps."""

    def __init__(self):
        self.alive = weakref.WeakSet()
        self.calls = []

    def fail(self):
        """Raise an exception whose cause has a frame with a variable."""
        try:
            self._load()
        except KeyError as error:
            raise ConnectionError("the store is down") from error

    def _load(self):
        large = threading.Event()
        self.alive.add(large)
        self.calls.append(None)
        raise KeyError(1)


@contextmanager
def without_collector():
    """Yield a `Loader`, while cycles stay."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield Loader()
    finally:
        if was_enabled:
            gc.enable()
