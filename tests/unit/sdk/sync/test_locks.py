"""Ctrl-C must not leave a lock of the synchronous client held, for its event loop would wait forever."""

from __future__ import annotations

import ast
from pathlib import Path

import millpond.sync

JUMPING_BACK = (ast.For, ast.While, ast.Try, ast.With, ast.comprehension)


def test_nothing_under_a_lock_jumps_backward():
    """Python 3.12 and 3.13 run signal handlers at backward jumps, and leave some of these jumps out of the
    `with` block around them. Loops end with such a jump, and so do handlers of exceptions.
    """
    blocks = [
        (path.name, node)
        for path in Path(millpond.sync.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.With) and ast.unparse(node.items[0].context_expr).endswith("lock")
    ]
    assert blocks
    assert [
        f"{name}:{block.lineno}"
        for name, block in blocks
        if any(isinstance(node, JUMPING_BACK) for node in ast.walk(block) if node is not block)
    ] == []
