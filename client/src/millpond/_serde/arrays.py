"""NumPy's numbers and arrays as JSON numbers and nested lists. NumPy is imported only to restore one."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, Final, get_args, get_origin

_KINDS: Final = "biufU"
"""The kinds of dtypes that JSON can hold: booleans, integers, floats and texts."""


def is_numpy(kind: object) -> bool:
    """Whether this is the class, or the annotation, of a plain array or a number of NumPy."""
    numpy: Any = sys.modules.get("numpy")
    kind = get_origin(kind) or kind
    if not (hasattr(numpy, "ndarray") and isinstance(kind, type)):  # another thread may be importing it
        return False
    return kind is numpy.ndarray or issubclass(kind, getattr(numpy, "generic", ()))


def to_plain(value: Any) -> Any:
    """Return Python's numbers or lists. NaN becomes null in JSON. Raises TypeError."""
    if value.dtype.kind not in _KINDS or (value.dtype.kind == "f" and value.dtype.itemsize > 8):
        raise TypeError(f"NumPy's {value.dtype} has no JSON form")
    if value.dtype.kind == "f" and sys.modules["numpy"].isinf(value).any():
        raise TypeError("JSON has no infinity")
    return value.tolist()


def from_plain(annotation: Any, parsed: object) -> Any:
    """Return the array or the number that an annotation asks for. Raises TypeError and ValueError."""
    numpy = sys.modules["numpy"]
    kind = get_origin(annotation) or annotation
    dtypes = get_args(get_args(annotation)[-1]) if kind is numpy.ndarray and get_args(annotation) else (kind,)
    dtype = next((each for each in dtypes if each in numpy.sctypeDict.values()), None)
    if parsed is None and kind is numpy.ndarray:
        raise TypeError("null is no array")
    try:
        with numpy.errstate(over="raise"):
            array = numpy.array(parsed, dtype)
        if array.dtype.kind not in _KINDS:  # it has null, or things that are no numbers
            array = array.astype(float)
        elif dtype is None and array.dtype.kind == "f" and array.tolist() != parsed:
            array = numpy.array(parsed, numpy.uint64)  # NumPy rounds integers on both sides of 2**63
    except ArithmeticError as error:
        raise ValueError(str(error)) from None
    if array.dtype.kind != "f" and array.tolist() != parsed:
        raise ValueError(f"NumPy's {array.dtype} would change a value")
    return array if kind is numpy.ndarray else array[()]


def layout_of(value: Any) -> str:
    """Return what JSON does not say: the dtype, and for an array its shape, as in `<f4 (2,3)`."""
    is_array = isinstance(value, sys.modules["numpy"].ndarray)
    return f"{value.dtype.str} ({','.join(map(str, value.shape))})" if is_array else str(value.dtype.str)


def with_layout(read: object, layout: str) -> Any:
    """Return what was read with the layout that it was sent with."""
    dtype, _, shape = layout.partition(" ")
    array = import_module("numpy").array(read, dtype)
    return array.reshape([int(size) for size in shape[1:-1].split(",") if size]) if shape else array[()]
