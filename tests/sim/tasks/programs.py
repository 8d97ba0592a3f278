"""The releases of one app, and the versions of millpond's rules that run them."""

from __future__ import annotations

import re
import sys
import tempfile
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from millpond.tasks import App
from millpond.tasks.app import apps
from tests.support.history import extract_source

LEVEL_10, LEVEL_11 = "6b4fd346", "dcfd3290"
"""The releases whose rules and stored statuses differ from today's. Only the second has steps."""
EVERY = {"steady": 70, "dropped": 100, "added": 110, "sweep": 90}
LIMIT = 1
NOTES = {"one": 1, "two": "two", "images": 1}
"""For each release, a value of the type that its tasks take as `note`."""


@cache
def app_of(release):
    """Release "two" renames a task, drops a periodic one, adds another and changes the type of a parameter.
    "images" is another kind.
    """
    app = App("shop")
    apps.discard(app)  # fixtures of other tests would run its schedules

    def task(name, retries=(3, 8), **options):
        def body(key: int = 0, version: int = 0, note=NOTES[release]) -> None: ...

        body.__annotations__["note"] = type(NOTES[release])
        periodic = {"every": EVERY[name]} if name in EVERY else {}
        app.task(name=name, retries=retries, **options, **periodic)(body)

    if release == "images":
        task("sweep", queue="images")
        return app
    for name in ("plain", "then", "index", "report", "steady", "dropped" if release == "one" else "added"):
        task(name)
    task("brief", keep=1)
    task("once", retries=0)
    task("unique", unique="{key}")
    task("unique_index", unique="{key}")
    name, *aliases = ["limited"] if release == "one" else ["renamed", "limited"]
    task(name, aliases=aliases, limit=(LIMIT, "{key}"))
    return app


@cache
def rules_of(earlier):
    """Today's modules, or those of an `earlier` commit, loaded from git. Raises NoHistory."""
    names = ["attempts", "call", "jobs", "releases", *(["batches", "passes"] if earlier != LEVEL_10 else [])]
    if not earlier:
        elsewhere = {
            "call": "millpond._jobs",
            "members": "millpond.tasks._unowned_format",
            "handling": "millpond.tasks",
        }
        packages = dict.fromkeys(names, "millpond.tasks._rules") | elsewhere
        modules = {name: import_module(f"{package}.{name}") for name, package in packages.items()}
        return SimpleNamespace(AttemptOutcome=modules["attempts"].AttemptOutcome, **modules)
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        extract_source(earlier, root)
        source, package = root / "client/src/millpond", root / f"rules_{earlier}"
        package.mkdir()
        for path in (*source.glob("_core/tasks/*.py"), source / "tasks/handling.py"):
            text = path.read_text().replace("millpond._core.tasks", package.name)
            text = re.sub(r"millpond\._core\.(as_dict|durations|timestamps)", r"millpond.wire.\1", text)
            text = re.sub(r"millpond\._core\.(failure_kinds|matching)", r"millpond._core.admin.\1", text)
            # The legacy `handling` imports this function from today's `millpond.tasks.body`.
            text = text.replace("body import ending_of", "body import outcome_of_error as ending_of")
            (package / path.name).write_text(text)
        sys.path.append(directory)
        try:
            modules = {it: import_module(f"{package.name}.{it}") for it in (*names, "members", "handling")}
            return SimpleNamespace(AttemptOutcome=modules["attempts"].Ending, **modules)
        finally:
            sys.path.remove(directory)
