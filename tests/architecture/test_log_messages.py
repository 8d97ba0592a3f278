"""Every event that can be logged as a warning or an error has a message, and every message has an event."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from millpond_broker.observe.log_messages import MESSAGES

ROOT = Path(__file__).parents[2]
LOGGING_FUNCTIONS = {"event": (1, 2), "tell": (0, 1), "_log_failure": (None, 0)}
"""The positions of the level and the name among the arguments of each function that logs a named event."""
QUIET_LEVELS = {"logging.DEBUG", "logging.INFO"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


def possible_values(value: ast.expr, function: Function) -> Iterator[ast.expr]:
    """Follow conditional expressions and local variables."""
    if isinstance(value, ast.IfExp):
        sources = [value.body, value.orelse]
    else:
        assignments = (node for node in ast.walk(function) if isinstance(node, ast.Assign))
        sources = [node.value for node in assignments if ast.unparse(node.targets[0]) == ast.unparse(value)]
    if not sources:
        yield value
    for source in sources:
        yield from possible_values(source, function)


def names_in_call(call: ast.Call, function: Function) -> Iterator[str]:
    """Yield the events that need an entry. A level that is not known counts as a warning, and a name that is
    not known is yielded as its source code, which no entry matches.
    """
    called = ast.unparse(call.func)
    short_name = called.rpartition(".")[2]
    is_other_tell = short_name == "tell" and not called.endswith("log.tell")
    if short_name not in LOGGING_FUNCTIONS or is_other_tell:
        return
    level_at, name_at = LOGGING_FUNCTIONS[short_name]
    if len(call.args) <= name_at or any(keyword.arg == "message" for keyword in call.keywords):
        return
    if level_at is not None:
        levels = set(map(ast.unparse, possible_values(call.args[level_at], function)))
        if levels <= QUIET_LEVELS:
            return
    for name in possible_values(call.args[name_at], function):
        yield str(name.value) if isinstance(name, ast.Constant) else f"<{ast.unparse(call)}>"


def events_in(source: str) -> set[str]:
    return {
        name
        for function in ast.walk(ast.parse(source))
        if isinstance(function, Function) and function.name not in LOGGING_FUNCTIONS
        for call in ast.walk(function)
        if isinstance(call, ast.Call)
        for name in names_in_call(call, function)
    }


def test_the_table_has_exactly_the_events_that_can_be_warnings_or_errors() -> None:
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "broker/src").rglob("*.py"))
    events = set[str]().union(*(events_in(source) for source in sources if "logging." in source))
    events -= {"ready_again"}  # shares a call with `not_ready`, but is always `info`
    assert sorted(events - MESSAGES.keys()) == [], "add these to observe/log_messages.py"
    assert sorted(MESSAGES.keys() - events) == [], "remove these from observe/log_messages.py"


def test_a_message_is_one_sentence() -> None:
    assert [name for name, text in MESSAGES.items() if not re.fullmatch(r"[A-Z]([^.]|\.\w)+\.", text)] == []


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("event(log, logging.ERROR, 'a')", {"a"}),
        ("event(log, logging.INFO, 'a')", set()),
        ("event(log, logging.ERROR, 'a', message='Its own.')", set()),
        ("event(log, level, 'a' if x else 'b')", {"a", "b"}),
        ("level = logging.INFO if x else logging.WARNING; event(log, level, 'a')", {"a"}),
        ("level = logging.INFO if x else logging.DEBUG; event(log, level, 'a')", set()),
        ("name = 'a'; self._log.tell(logging.WARNING, name, 1)", {"a"}),
        ("event(log, level, name)", {"<event(log, level, name)>"}),
    ],
)
def test_the_search_finds_events_with_variable_levels_and_names(body: str, expected: set[str]) -> None:
    assert events_in(f"def f(): {body}") == expected
