"""Frees the local variables that an exception keeps alive through its traceback.

Dropping the exception is not enough. Its frames usually refer back to it, and Python collects such cycles by
the number of objects, whatever their size.

Call `free_variables` after the failure is logged. So do `tasks/body.py` and others that catch the program's
exceptions.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from contextlib import suppress
from traceback import walk_tb
from types import FrameType


def free_variables(*errors: BaseException, sparing: BaseException | None = None) -> None:
    """Clear the finished frames of these exceptions, except those that `sparing` has too. The tracebacks keep
    their files and lines.
    """
    spared = set() if sparing is None else _finished_frames([sparing])
    for frame in _finished_frames(errors) - spared:
        with suppress(RuntimeError):  # the frame still runs
            frame.clear()
            # Before Python 3.13, a frame keeps the copy that an error tracker has read, until the next read.
            _ = frame.f_locals


def _finished_frames(errors: Iterable[BaseException]) -> set[FrameType]:
    """Return the frames of the tracebacks, and those of their callers, which they keep alive too."""
    frames: set[FrameType] = set()
    for error in _with_related(errors):
        for innermost, _ in walk_tb(error.__traceback__):
            frame: FrameType | None = innermost
            while frame is not None and frame not in frames and _has_finished(frame):
                frames.add(frame)
                frame = frame.f_back
    return frames


def _has_finished(frame: FrameType) -> bool:
    """Whether a frame's call has ended. The garbage collector tracks a frame only from then on.

    Clearing the frame of a suspended coroutine would close that coroutine, which may serve other jobs.
    """
    return gc.is_tracked(frame)


def _with_related(errors: Iterable[BaseException]) -> Iterator[BaseException]:
    """Yield the exceptions with their causes, their contexts and the members of their groups, each once."""
    seen: set[int] = set()
    pending: list[BaseException | None] = list(errors)
    while pending:
        error = pending.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        yield error
        pending += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            pending += error.exceptions
