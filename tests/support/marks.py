"""Marks of whole files and folders, read without importing them.

pytest imports a file before it looks at its marks. Each worker would import all tests in order to run a few,
and a Python that has only the extra `test` cannot import them all. So `tests/conftest.py` asks this module
which files a selection by `-m` can concern. A `pytestmark` in a `conftest.py` holds for everything below it.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

OF_SINGLE_TESTS: Final = frozenset({"everyday", "gate", "simulations", "planted", "proofs", "foreign"})
"""The marks that a single test may have, as well as a file or folder."""
KINDS: Final = OF_SINGLE_TESTS | {"integration", "alone", "pythons", "portable"}
"""The marks that a `pytestmark` gives. `pyproject.toml` describes them."""

_STATEMENT: Final = re.compile(r"^pytestmark = (\[.*?\]$|[^\n]*)", re.MULTILINE | re.DOTALL)


@cache
def kinds_of(path: Path) -> frozenset[str]:
    """The kinds that a file or folder has, by its own `pytestmark` and by those of the folders above it."""
    if (path / "pyproject.toml").exists() or path == path.parent:
        return frozenset()
    source = path / "conftest.py" if path.is_dir() else path
    statement = _STATEMENT.search(source.read_text(encoding="utf-8")) if source.exists() else None
    own = KINDS.intersection(re.findall(r"mark\.(\w+)", statement[1])) if statement else frozenset()
    return own | kinds_of(path.parent)


def may_select(expression: str, path: Path) -> bool:
    """False if `-m expression` certainly selects no test in this file or folder."""
    if not expression or "(" in expression:
        return True
    if path.is_dir():
        return any(may_select(expression, file) for file in path.rglob("test_*.py"))
    return path.suffix == ".py" and any(
        all(_may_hold(term, path) for term in clause.split(" and ")) for clause in expression.split(" or ")
    )


@cache
def _text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def _may_hold(term: str, path: Path) -> bool:
    kinds = kinds_of(path)
    match term.split():
        case [kind] if kind in KINDS:
            return kind in kinds or (kind in OF_SINGLE_TESTS and f"mark.{kind}" in _text_of(path))
        case ["not", kind] if kind in KINDS:
            return kind not in kinds
    return True
