"""Finds out whether code has changed since a commit. Comments, docstrings and formatting do not count."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class Changes:
    """The differences between a work tree and a commit. Whatever cannot be compared counts as changed."""

    def __init__(self, root: Path, commit: str) -> None:
        self._root = root.resolve()
        self._commit = commit
        self._now = cache(lambda path: _parse(path.read_bytes()))
        self._then = cache(self._parse_at_commit)
        self._imports = cache(lambda path: set(self._imported_test_modules(path)))
        self._file_differs = cache(lambda path: self._differs(path, []))

    def affect_test(self, path: Path) -> bool:
        """Whether a test file has changed, or a module of `tests` that it imports, even indirectly."""
        seen, waiting = set(), {path.resolve()}
        while waiting:
            seen.add(module := waiting.pop())
            if self._file_differs(module):
                return True
            waiting |= self._imports(module) - seen
        return False

    def affect(self, target: Any) -> bool:
        """Whether a function or class has changed, or the attribute of a tuple `(owner, name, ...)`."""
        owner, *names = target[:2] if isinstance(target, tuple) else (target,)
        if inspect.ismodule(owner):
            return self._affect_name(owner.__name__, names)
        if not inspect.isclass(owner) and not inspect.isfunction(owner):
            return True
        if names and inspect.isclass(owner):
            for base in owner.__mro__:
                qualified = [*base.__qualname__.split("."), *names]
                if (path := self._path_of(base.__module__)) and _find(self._now(path), qualified):
                    return self._differs(path, qualified)
        return self._affect_name(owner.__module__, owner.__qualname__.split("."))

    def _affect_name(self, module: str, names: list[str]) -> bool:
        """Compare a definition, in the module that it is imported from. Without one, compare the module."""
        if (path := self._path_of(module)) is None:
            return True
        if _find(self._now(path), names):
            return self._differs(path, names)
        for node in self._now(path).body:
            if isinstance(node, ast.ImportFrom) and node.module:
                for alias in node.names:
                    if [alias.asname or alias.name] == names:
                        return self._affect_name(node.module, [alias.name])
        return self._file_differs(path)

    def _path_of(self, module: str) -> Path | None:
        file = getattr(sys.modules.get(module), "__file__", None) or ""
        return Path(file).resolve() if file.endswith(".py") else None

    def _differs(self, path: Path, names: list[str]) -> bool:
        earlier = self._then(path)
        return earlier is None or _dump(earlier, names) != _dump(self._now(path), names)

    def _parse_at_commit(self, path: Path) -> ast.Module | None:
        if not path.is_relative_to(self._root):
            return None
        command = ["git", "show", f"{self._commit}:./{path.relative_to(self._root).as_posix()}"]
        try:
            shown = subprocess.run(command, cwd=self._root, capture_output=True, check=True, timeout=60)
        except (FileNotFoundError, subprocess.CalledProcessError):  # no git, no history, or a new file
            return None
        return _parse(shown.stdout)

    def _imported_test_modules(self, path: Path) -> Iterator[Path]:
        for node in ast.walk(self._now(path)):
            if not isinstance(node, ast.Import | ast.ImportFrom):
                continue
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                parts = f"{package}{alias.name}".split(".")
                for length in range(1, len(parts) + 1) if parts[0] == "tests" else ():
                    stem = self._root.joinpath(*parts[:length])
                    yield from filter(Path.is_file, (stem.with_suffix(".py"), stem / "__init__.py"))


def _parse(source: bytes) -> ast.Module:
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, (ast.Module, *_DEFINITIONS)):
            node.body = [it for it in node.body if not _is_docstring(it)]
    return tree


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _find(tree: ast.Module, names: list[str]) -> list[Any]:
    """Return the statements that define a qualified name. A property or an overload has several."""
    found: list[Any] = [tree]
    for name in names:
        found = [it for scope in found for it in getattr(scope, "body", ()) if name in _names_of(it)]
    return found


def _names_of(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Assign(targets=targets):
            return [ast.unparse(target) for target in targets]
        case ast.AnnAssign(target=target, value=value) if value is not None:
            return [ast.unparse(target)]
    return [statement.name] if isinstance(statement, _DEFINITIONS) else []


def _dump(tree: ast.Module, names: list[str]) -> list[str]:
    return [ast.dump(node) for node in _find(tree, names)]
