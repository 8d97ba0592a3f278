"""A reentrant lock that an interrupt, such as Ctrl-C, cannot leave locked."""

from __future__ import annotations

import _thread
import sys
import threading
from contextlib import AbstractContextManager
from typing import Any, Final

_NATIVE: Final[Any] = _thread.RLock


class _ReleasedAtInterrupt(_NATIVE):  # type: ignore[misc]  # the stubs call the class final
    """An RLock whose `__enter__` is written in Python.

    Python 3.14 can run a signal handler after a native `__enter__` has returned and before the `with` block
    begins. If the handler raises, `__exit__` is never called. After an `__enter__` in Python, there is no
    such gap.
    """

    def __enter__(self) -> None:
        depth = self._recursion_count()
        try:
            self.acquire()
        except BaseException:  # raised by a signal handler, before or after the lock was taken
            if self._recursion_count() > depth:
                self.release()
            raise


def reentrant_lock() -> AbstractContextManager[Any]:
    """Return a lock for `with` blocks that the main thread may enter."""
    return _ReleasedAtInterrupt() if sys.version_info[:2] == (3, 14) else threading.RLock()
