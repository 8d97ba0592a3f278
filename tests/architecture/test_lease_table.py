"""Nothing reaches through a queue's lease table. Lint guards its private members, but not the parts it
hands out.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ("broker/src/millpond_broker", "client/src/millpond/embedded")
STEPS = frozenset({"pending", "rest", "storing"})
"""The members of `PendingChanges` that only the table and its parts use."""


def path_from_table(node: ast.expr) -> list[str] | None:
    """Return the attributes behind `table` in a chain such as `dispatcher.table.a.b`; None for
    other chains.
    """
    names: list[str] = []
    while isinstance(node, ast.Attribute) and node.attr != "table":
        names.insert(0, node.attr)
        node = node.value
    is_table = isinstance(node, ast.Attribute) or (isinstance(node, ast.Name) and node.id == "table")
    return names if is_table else None


def reaches(source: str) -> Iterator[str]:
    """Yield the expressions that assign to a table, go past one of its parts, or touch an unstored step."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Attribute):
            continue
        if node.attr in STEPS and ast.unparse(node.value).endswith("changes"):
            yield ast.unparse(node)
        elif path := path_from_table(node):
            is_too_deep = len(path) > 2 and path[0] != "progress"  # which is plain data
            if is_too_deep or not isinstance(node.ctx, ast.Load):
                yield ast.unparse(node)


def test_users_of_a_lease_table_go_no_further_than_its_parts() -> None:
    sources = {
        path: path.read_text(encoding="utf-8") for top in SOURCES for path in (ROOT / top).rglob("*.py")
    }
    users = {
        path: source
        for path, source in sources.items()
        if "import LeaseTable" in source or ", LeaseTable" in source
    }
    assert len(users) > 10
    assert not [f"{path.name}: {found}" for path, source in users.items() for found in reaches(source)]


def test_each_way_of_reaching_through_is_found() -> None:
    for line in ("table.changes.cancelled.add(1, 2)", "self.table.records.is_new = False", "changes.pending"):
        assert list(reaches(line)), line
    assert not list(reaches("self.table = table.records.available(table.progress.deferred.count)"))
