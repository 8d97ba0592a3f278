"""Builds named tuples in C, for the code that runs for each batch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T", bound=tuple[Any, ...])


def constructor(named_tuple: type[T]) -> Callable[[tuple[Any, ...]], T]:
    """Return a function that builds `named_tuple` from a tuple of all its fields, including those with
    defaults. It takes half the time of calling the class, and checks nothing.
    """
    return partial(tuple.__new__, named_tuple)
