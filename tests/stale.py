"""Finds what a rename has broken in code that the gate does not run: `python -m tests.stale`.

It imports the benchmarks and long runs, and checks the private attributes that planted bugs use.
"""

from __future__ import annotations

import importlib
import re
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
PROGRAMS: Final = ("bench", "tests/chaos", "tests/sim", "tests/soak", "tests/upgrade")
WORKER_APPS: Final = ROOT / "bench/tasks/apps"
"""Importing these requires the addresses of running servers."""
OTHER_SYSTEMS: Final = frozenset({"dbos", "dramatiq", "nats", "pika", "redis", "temporalio"})
"""Only the benchmark targets install these libraries."""


def failed_imports() -> Iterator[str]:
    """Yield the traceback for each module of `PROGRAMS` that cannot be imported."""
    for path in sorted(path for folder in PROGRAMS for path in (ROOT / folder).rglob("*.py")):
        if path.parent == WORKER_APPS:
            continue
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        try:
            importlib.import_module(name)
        except Exception as error:  # report all modules, not only the first
            if isinstance(error, ModuleNotFoundError) and error.name in OTHER_SYSTEMS:
                print(f"{name} was not imported: {error.name} is not installed")
            else:
                yield f"{name} cannot be imported:\n{traceback.format_exc(limit=-1)}"


def unknown_attributes() -> Iterator[str]:
    """Yield each private attribute that a file with planted bugs uses, and that the product never mentions.

    Planting a replacement function does not run its body, so it cannot reveal these.
    """
    known = set()
    for path in ROOT.glob("*/src/**/*.py"):
        known.update(re.findall(r"\b_\w+", path.read_text(encoding="utf-8")))
    for path in sorted(ROOT.glob("tests/**/*.py")):
        source = path.read_text(encoding="utf-8")
        if path.stem.endswith("mutants") or re.search(r"mark\.planted", source):
            own = set(re.findall(r"def (_\w+)", source))
            for name in sorted(set(re.findall(r"\.(_[a-z]\w*)", source)) - known - own):
                yield f"{path.relative_to(ROOT)} uses {name}, which the product does not have"


if __name__ == "__main__":
    sys.exit("\n".join([*failed_imports(), *unknown_attributes()]) or None)
