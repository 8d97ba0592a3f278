"""A pytest plugin that records a run's progress for `.ci/run`, which resumes the run and prints its failures.

`PART_NOTES` is the common prefix of a part's files. They are written as tests end, so they survive a kill.

.passed             `COMMAND FILE` for each file whose selected tests have all passed; these files are skipped
.kept               likewise, with a third column: what `.ci/run` keeps from a completed attempt
.failures           a line for each failure, with its test ID and message
.details            the traceback and captured output of the first failures
.running.COMMAND    the tests that are running; it remains if pytest stops before it has run all tests

COMMAND identifies one of the part's pytest commands, since another command may select other tests of a file.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import pytest

DETAILED_FAILURES_MAX: Final = 10
"""For each command. More would push the other parts' failures out of the end of a CI log."""
TRACEBACK_LINES_MAX: Final = 60
OUTPUT_LINES_MAX: Final = 20
LINE_LENGTH_MAX: Final = 500


def pytest_configure(config: pytest.Config) -> None:
    # Remove the variable, so that neither workers nor a pytest that a test starts write to these files.
    if prefix := os.environ.pop("PART_NOTES", None):
        recorder = Recorder(prefix, _identify_command(config))
        config.pluginmanager.register(recorder)
        config.pluginmanager.register(Deselector(recorder.passed_earlier))
    elif passed := getattr(config, "workerinput", {}).get("passed_earlier"):
        config.pluginmanager.register(Deselector(passed))


def _identify_command(config: pytest.Config) -> str:
    """Hash the interpreter, its libraries' location and the arguments."""
    variables = [os.environ.get(name) for name in ("PYTHONPATH", "PYTEST_ADDOPTS")]
    command = sys.prefix, sys.version, variables, config.invocation_params.args
    return hashlib.sha256(repr(command).encode()).hexdigest()[:12]


def _file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


class Deselector:
    """Deselects the tests of some files, in each process that collects tests."""

    def __init__(self, files: Iterable[str]) -> None:
        self._files = frozenset(files)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[it for it in items if _file_of(it.nodeid) in self._files])
        items[:] = [it for it in items if _file_of(it.nodeid) not in self._files]


class Recorder:
    """Writes the files. It runs in the main process, which receives the reports of all workers."""

    def __init__(self, prefix: str, command: str) -> None:
        self._prefix = prefix
        self._command = command
        self._tests_left: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self._left_out: set[str] = set()
        """The files with a planted bug that has not run. A fix may make it run."""
        """Both are counts by file."""
        self._running: set[str] = set()
        self._running_path = Path(f"{prefix}.running.{command}")
        notes = [Path(f"{prefix}.{kind}") for kind in ("passed", "kept")]
        rows = [line.split() for path in notes if path.exists() for line in path.read_text().splitlines()]
        self.passed_earlier = sorted({row[1] for row in rows if len(row) > 1 and row[0] == command})

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["passed_earlier"] = self.passed_earlier

    def pytest_sessionstart(self) -> None:
        self._write_running()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._tests_left = Counter(_file_of(item.nodeid) for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        if (
            not self._tests_left
        ):  # each worker reports the same tests, even one that replaces a crashed worker
            self._tests_left = Counter(map(_file_of, ids))

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._record_failure(report)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._running.add(nodeid)
        self._write_running()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._record_failure(report)
        if report.skipped and "planted" in report.keywords:
            self._left_out.add(_file_of(report.nodeid))
        if report.when in ("setup", "call"):
            return
        # The test has been torn down, or its worker has crashed.
        file = _file_of(report.nodeid)
        self._running.discard(report.nodeid)
        self._write_running()
        self._tests_left[file] -= 1
        if self._tests_left[file] == 0 and file not in self._failures and file not in self._left_out:
            self._append("passed", [f"{self._command} {file}"])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed_earlier:
            session.exitstatus = pytest.ExitCode.OK
        is_aborted = session.exitstatus in (pytest.ExitCode.INTERRUPTED, pytest.ExitCode.INTERNAL_ERROR)
        if session.config.option.collectonly or not (is_aborted or +self._tests_left):
            self._running_path.unlink(missing_ok=True)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.passed_earlier:
            terminalreporter.write_line(f"Test files skipped as passed earlier: {len(self.passed_earlier)}")

    def _record_failure(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        self._failures[_file_of(report.nodeid)] += 1
        test_id = _without_group(report.nodeid)
        traceback = report.longreprtext.splitlines()
        crash = getattr(report.longrepr, "reprcrash", None)
        message = " ".join(crash.message.split() if crash else traceback[-1:])
        self._append("failures", [f"{test_id} - {message[:LINE_LENGTH_MAX]}"])
        if self._failures.total() <= DETAILED_FAILURES_MAX:
            lines = [f"____ {test_id}", *_excerpt(traceback, TRACEBACK_LINES_MAX)]
            for title, output in report.sections:
                lines += [f"---- {title}", *_excerpt(output.splitlines(), OUTPUT_LINES_MAX)]
            self._append("details", lines)

    def _append(self, kind: str, lines: list[str]) -> None:
        with Path(f"{self._prefix}.{kind}").open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.writelines(f"{line}\n" for line in lines)

    def _write_running(self) -> None:
        lines = "".join(f"{_without_group(test_id)}\n" for test_id in sorted(self._running))
        self._running_path.write_text(lines, encoding="utf-8")


def _without_group(test_id: str) -> str:
    """Remove the suffix that pytest-xdist adds, so that the ID can be passed to pytest."""
    name, at, group = test_id.rpartition("@")
    return name if at and "]" not in group else test_id


def _excerpt(lines: list[str], count_max: int) -> list[str]:
    """Shorten a text to its start and, mostly, its end."""
    if len(lines) > count_max:
        head = count_max // 4
        lines = [*lines[:head], f"[{len(lines) - count_max} more lines]", *lines[head - count_max :]]
    return [line[:LINE_LENGTH_MAX] for line in lines]
