"""Takes a pandas data frame or series apart and builds it again, so that a step or a task can return one.

pandas is imported only to restore one.
"""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from importlib import import_module
from typing import Any, Final

FRAME: Final = "pandas"
"""The `Shape.type` of a data frame or a series."""
_ARROW_CELLS: Final = ("time", "date", "duration", "large_string", "binary[", "large_binary", "null")
"""How the names begin of the Arrow types, besides numbers, that pandas can build from a name and cells."""


def is_frame(kind: type) -> bool:
    """Whether this is the class of a data frame or a series. A subclass may hold more than its cells."""
    pandas = sys.modules.get("pandas")
    return kind is getattr(pandas, "DataFrame", None) or kind is getattr(pandas, "Series", None)


def least_bytes(cells: Any) -> int:
    """Return a lower bound for the JSON of a frame or an array. A cell or a label takes at least one byte."""
    axes = [axis for axis in getattr(cells, "axes", ()) if type(axis).__name__ != "RangeIndex"]
    return int(cells.size) + sum(len(axis) * axis.nlevels for axis in axes)


def frame_parts(frame: Any) -> dict[str, Any]:
    """Return the dicts, lists and cells from which `frame_from` builds a frame."""
    if frame.ndim == 1:
        data = {"name": frame.name, "data": _column_parts(frame)}
    else:
        data = {"columns": _axis_parts(frame.columns), "data": [_column_parts(it) for _, it in frame.items()]}
    return {"index": _axis_parts(frame.index), "attrs": frame.attrs, **data}


def frame_from(parts: dict[str, Any]) -> Any:
    pandas = import_module("pandas")
    index = _axis_from(parts["index"])
    if "name" in parts:
        frame = _column_from(parts["data"]).rename(parts["name"])
    else:
        frame = pandas.DataFrame(dict(enumerate(map(_column_from, parts["data"]))), range(len(index)))
        frame.columns = _axis_from(parts["columns"])
    frame.index, frame.attrs = index, parts["attrs"]
    return frame


def check_parts(frame: Any, parts: dict[str, Any]) -> None:
    """Raise ValueError unless the parts make the same frame."""
    testing = import_module("pandas.testing")
    assert_equal = testing.assert_series_equal if frame.ndim == 1 else testing.assert_frame_equal
    try:
        assert_equal(frame_from(parts), frame, check_exact=True)
    except Exception as error:  # a dtype of another library may raise anything
        columns = [frame.dtype] if frame.ndim == 1 else frame.dtypes
        dtypes = ", ".join(sorted({*map(str, columns), *(str(axis.dtype) for axis in frame.axes)}))
        what = f"the {type(frame).__name__} with the dtypes {dtypes:.300}"
        raise ValueError(f"storing {what} would change it: {error!s:.200}") from None


def _axis_parts(axis: Any) -> dict[str, Any]:
    names = list(axis.names)
    if isinstance(axis, sys.modules["pandas"].RangeIndex):
        return {"names": names, "range": [axis.start, axis.stop, axis.step]}
    levels = [_column_parts(axis.get_level_values(level)) for level in range(axis.nlevels)]
    return {"names": names, "levels": levels, "freq": getattr(axis, "freqstr", None)}


def _axis_from(parts: dict[str, Any]) -> Any:
    pandas = import_module("pandas")
    if "range" in parts:
        return pandas.RangeIndex(*parts["range"]).set_names(parts["names"])
    levels = [pandas.Index(it, dtype=it.dtype) for it in map(_column_from, parts["levels"])]
    axis = levels[0] if len(levels) == 1 else pandas.MultiIndex.from_arrays(levels)
    if parts["freq"]:
        axis = type(axis)(axis, freq=parts["freq"])
    return axis.set_names(parts["names"])


def _column_parts(column: Any) -> dict[str, Any]:
    dtype, array = column.dtype, column.array
    if dtype.name == "category":
        categories = _column_parts(dtype.categories)
        return {"categories": categories, "ordered": dtype.ordered, "cells": array.codes.tolist()}
    pandas = sys.modules["pandas"]
    if isinstance(dtype, pandas.IntervalDtype):
        return {
            "left": _column_parts(array.left),
            "right": _column_parts(array.right),
            "closed": array.closed,
        }
    if isinstance(dtype, pandas.ArrowDtype) and _needs_arrow_stream(array):
        return {"arrow": _arrow_stream(array)}
    if hasattr(array, "asi8"):  # times, as numbers of their unit
        return {"dtype": str(dtype), "ticks": array.asi8.tolist()}
    cells = column.tolist()
    if dtype.name != "object":  # only there do None and NaN differ
        cells = [None if is_missing else it for it, is_missing in zip(cells, array.isna(), strict=True)]
    return {"dtype": str(dtype), "cells": cells}


def _needs_arrow_stream(array: Any) -> bool:
    """Whether the name of a column's dtype or its cells would lose something. Any other column is stored as
    cells, which clients in other languages and workers of feature level 28 can read.
    """
    if array.dtype.kind not in "biuf" and not array.dtype.name.startswith(_ARROW_CELLS):
        return True
    cells = array.__arrow_array__()
    nanoseconds = cells.cast("int64").to_pylist() if getattr(cells.type, "unit", "") == "ns" else ()
    return any(it and it % 1000 for it in nanoseconds)


def _arrow_stream(array: Any) -> str:
    """Return a column in Arrow's IPC format, which describes any of its types, as Base64."""
    arrow = import_module("pyarrow")
    table = arrow.table({"cells": array.__arrow_array__()}).combine_chunks()
    sink = arrow.BufferOutputStream()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return b64encode(sink.getvalue()).decode()


def _column_from(parts: dict[str, Any]) -> Any:
    pandas = import_module("pandas")
    if "categories" in parts:
        categories = _column_from(parts["categories"])
        dtype = pandas.CategoricalDtype(pandas.Index(categories, dtype=categories.dtype), parts["ordered"])
        return pandas.Series(pandas.Categorical.from_codes(parts["cells"], dtype=dtype))
    if "closed" in parts:
        left, right = _column_from(parts["left"]), _column_from(parts["right"])
        return pandas.Series(pandas.arrays.IntervalArray.from_arrays(left, right, parts["closed"]))
    if "arrow" in parts:
        table = import_module("pyarrow.ipc").open_stream(b64decode(parts["arrow"])).read_all()
        return pandas.Series(pandas.arrays.ArrowExtensionArray(table.column(0)))
    if parts["dtype"].startswith("period["):
        ticks = pandas.Series(parts["ticks"], dtype="int64").to_numpy()
        return pandas.Series(pandas.arrays.PeriodArray(ticks, dtype=pandas.PeriodDtype(parts["dtype"])))
    if "ticks" in parts:
        return pandas.Series(parts["ticks"], dtype="int64").astype(parts["dtype"])
    return pandas.Series(parts["cells"], dtype=parts["dtype"])
