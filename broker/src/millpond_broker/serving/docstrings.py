"""Reads the descriptions of settings from their source, for the manual (`docs/configuration.py`) and for
clients (`rpc/admin.py`). Python does not keep the docstrings of fields at run time.
"""

from __future__ import annotations

import ast
import inspect
from functools import cache
from itertools import pairwise


@cache
def docstrings(cls: type) -> tuple[str, dict[str, str]]:
    """Return the docstring of a dataclass and those of its fields, each on one line."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef), "it is a class"
    descriptions = {}
    for field, text in pairwise(definition.body):
        if not isinstance(field, ast.AnnAssign) or not isinstance(field.target, ast.Name):
            continue
        if isinstance(text, ast.Expr):
            descriptions[field.target.id] = _one_line(ast.literal_eval(text.value))
    return _one_line(ast.get_docstring(definition) or ""), descriptions


def _one_line(text: str) -> str:
    return " ".join(text.split())
