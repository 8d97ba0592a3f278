"""Reads the descriptions of settings from their source, for the manual (`docs/configuration.py`) and for
clients (`rpc/admin.py`). Python does not keep the docstrings of fields at run time.
"""

from __future__ import annotations

import ast
import inspect
from functools import cache


@cache
def docstrings(cls: type) -> tuple[str, dict[str, str]]:
    """Return the docstring of a dataclass and those of its fields, each on one line."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef), "it is a class"
    found = {}
    for field, text in zip(definition.body, definition.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
        ):
            found[field.target.id] = _one_line(ast.literal_eval(text.value))
    return _one_line(ast.get_docstring(definition) or ""), found


def _one_line(text: str) -> str:
    return " ".join(text.split())
