"""The code blocks of `docs/operate`, and the tests that run them. `make recipes` lists both.

A test takes a block with `recipe(PAGE, WORDS)`. Both arguments are written out there, so that the calls can
be found without running anything.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = ROOT / "docs/operate"
READ_AS_A_WHOLE: Final = ("kubernetes.md",)
"""Pages whose tests find the blocks themselves. Any test file that names such a page counts for all of it."""

_BLOCK: Final = re.compile(r"^( *)```\w*\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    """A code block. `line` is that of its opening fence."""

    page: str
    line: int
    text: str


def blocks_of(page: Path) -> list[Block]:
    """Return all blocks of a page, also those in lists."""
    text = page.read_text(encoding="utf-8")
    return [
        Block(page.name, text.count("\n", 0, found.start()) + 1, textwrap.dedent(found[2]))
        for found in _BLOCK.finditer(text)
    ]


def recipe(page: str, words: str) -> str:
    """Return the text of the only block of a page that has these words."""
    return _only_block(PAGES / page, words).text


def callers_by_block(pages: Path = PAGES, tests: Path = ROOT / "tests") -> dict[Block, list[str]]:
    """Return each block with the tests that take it, as FILE or FILE::FUNCTION."""
    found: dict[Block, list[str]] = {it: [] for page in sorted(pages.glob("*.md")) for it in blocks_of(page)}
    for path in sorted(tests.rglob("*.py")):
        if path.name in ("recipes.py", "test_recipes.py"):
            continue
        source = path.read_text(encoding="utf-8")
        name = path.relative_to(tests.parent).as_posix()
        for function, page, words in _calls_in(source):
            found[_only_block(pages / page, words)].append(f"{name}::{function}" if function else name)
        for block, callers in found.items():
            if block.page in READ_AS_A_WHOLE and re.search(rf"operate\W+{block.page}", source):
                callers.append(name)
    return found


def _only_block(page: Path, words: str) -> Block:
    found = [block for block in blocks_of(page) if words in block.text]
    assert len(found) == 1, f"{len(found)} blocks of {page.name} have {words!r}, and not one"
    return found[0]


def _calls_in(source: str) -> Iterator[tuple[str, str, str]]:
    """Yield the enclosing function, the page and the words of each call of `recipe`."""
    if "recipe(" not in source:
        return
    for statement in ast.parse(source).body:
        for node in ast.walk(statement):
            match node:
                case ast.Call(ast.Name("recipe"), [ast.Constant(str(page)), ast.Constant(str(words))]):
                    yield getattr(statement, "name", ""), page, words


def _print_list() -> None:
    for block, callers in callers_by_block().items():
        print(f"{block.page}:{block.line}  {block.text.splitlines()[0][:80]}")
        for caller in dict.fromkeys(callers or ["NO TEST"]):
            print(f"    {caller}")


if __name__ == "__main__":
    _print_list()
