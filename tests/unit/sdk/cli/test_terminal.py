"""Whatever a command prints, others' text does not steer a terminal."""

import io
import logging
import sys

import pytest

from millpond.cli.importing import import_named
from millpond.cli.session import log_beside_program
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


@pytest.mark.parametrize(("is_terminal", "shown"), [(True, "\\x1b[8m"), (False, "\x1b[8m")])
def test_a_failed_job_does_not_steer_it_through_the_programs_own_logging(monkeypatch, is_terminal, shown):
    handler = logging.StreamHandler(out := io.StringIO())
    handler.setFormatter(logging.Formatter("\x1b[31m%(message)s"))
    monkeypatch.setattr(out, "isatty", lambda: is_terminal)
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler])
    monkeypatch.setattr(logging.getLogger("millpond"), "handlers", [])
    log_beside_program(None, logs_jobs=False)
    logging.getLogger("millpond.failures").error("job %s", "\x1b[8m", exc_info=ValueError("\x1b[8m"))
    logging.getLogger("shop").error("\x1b[1mits own")
    assert out.getvalue() == f"\x1b[31mjob {shown}\nValueError: {shown}\n\x1b[31m\x1b[1mits own\n"


def test_importing_an_app_to_look_at_its_jobs_keeps_the_guard(monkeypatch):
    monkeypatch.setattr(sys, "stdout", out := io.StringIO())
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(out, "isatty", lambda: True)
    with guarding():
        import_named("json", "loads")
        print("\x1b[8m")
    assert out.getvalue() == "\\x1b[8m\n"
