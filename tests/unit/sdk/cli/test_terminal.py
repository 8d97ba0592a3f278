"""Whatever a command prints, others' text does not steer a terminal."""

import io
import sys

import pytest

from millpond.cli.terminal import guarding, lift_guard


@pytest.mark.parametrize(
    ("is_terminal", "shown"), [(True, "\\x1b]52;c\\x07\\r\n"), (False, "\x1b]52;c\a\r\n")]
)
def test_only_a_terminal_gets_escapes(monkeypatch, is_terminal, shown):
    monkeypatch.setattr(sys, "stdout", out := io.StringIO(newline=""))
    monkeypatch.setattr(out, "isatty", lambda: is_terminal)
    with guarding():
        print("\x1b]52;c\a\r")
        lift_guard()
        print("\x1b[1ma program's own", end="")
    assert out.getvalue() == f"{shown}\x1b[1ma program's own"
