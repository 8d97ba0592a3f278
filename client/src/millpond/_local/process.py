"""One broker process of a local cluster: starts, monitors, signals and stops it.

Two pipes connect the broker to this process. Its stdout has one line, written when the broker is ready, and
is closed when the broker exits. Its stdin is closed when this process ends for any reason, and the broker
then stops (`--exit-with-parent`). Its stderr is the log file.

Methods that return `Steps` are procedures, which `wait` runs.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, BinaryIO, Final

from millpond._local.wait import Steps, Wait
from millpond._platform import system
from millpond.wire.errors import InternalError, InvalidRequest, OperationTimeout

LOG_BYTES_MAX: Final = 1 << 20
"""How much of the end of a log is returned."""
TAIL_LINES: Final = 20
"""How many lines of the log an error message includes."""
LOG_ENDS: Final = "; its log ends:"
"""The text in an error message that introduces the last lines of the broker's log."""
WITHOUT_LOG: Final = ", which logged nothing,"
OUTPUT_BYTES_MAX: Final = 64 << 10
"""The limit of stdout, which should have one short line."""
END_SECONDS_MAX: Final = 10.0
"""How long a process may take to exit after its stdout is closed."""
KILLED_SECONDS_MAX: Final = 10.0
"""How long a process may take to exit after SIGKILL, on a busy machine."""
ENDS_POLL_SECONDS: Final = 3600.0
"""The longest single wait for the exit of a process, which may run for days."""

COMMAND: Final = (sys.executable, "-P", "-m", "millpond_broker")
"""The command that starts a broker. With -P, a file in the current directory cannot shadow a module."""


class BrokerProcess:
    """A broker that is running, paused or stopped. Each start creates a new process with the same files."""

    def __init__(
        self,
        number: int,
        config: Path,
        log: Path,
        command: tuple[str, ...] = COMMAND,
        *,
        settings: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """`settings` has environment variables for the broker's settings. The broker inherits no such
        variable from this process.
        """
        self.number = number
        self._settings = settings
        self.ready: dict[str, Any] = {}
        """The ready message of the process, which has its addresses."""
        self._command = (*command, "--config", str(config), "--exit-with-parent")
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None
        self._output = b""
        self._is_sigterm_sent = False
        """Whether SIGTERM was sent. A second one would end the process at once."""
        self.is_paused = False
        """Whether the process was suspended by `pause`."""

    @property
    def pid(self) -> int | None:
        """The id of the running process, or None."""
        process = self._process  # read once: another thread may release it
        return process.pid if process is not None and process.poll() is None else None

    # --- starting and ending --------------------------------------------------------------------------

    def start(self, seconds_max: float) -> Steps[None]:
        """Start the broker and wait until it is ready.

        Raises InternalError if it exits instead, and OperationTimeout if it is not ready in time. Both errors
        have the end of its log, and the broker is not running afterwards.
        """
        try:
            self.launch()
            if not (yield from self.wait_until_ready(time.monotonic() + seconds_max)):
                raise self.kill_after_start_timeout(seconds_max)
        except BaseException:  # also after an interrupt, no process may be left running
            self.kill()
            raise

    def launch(self) -> None:
        """Start the process without waiting."""
        assert self.pid is None, "one process at a time"
        self._close_pipes()
        self._output = b""
        self._is_sigterm_sent = False
        self.is_paused = False
        with _deferring_ctrl_c(), self._log.open("ab") as log:
            _lock_log(log)
            self._process = subprocess.Popen(  # noqa: S603 - our own module, by our own interpreter
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**_environment_without_settings(), **self._settings},
                # In a process group of its own, the broker does not get a terminal's Ctrl-C, so this process
                # can stop it in an orderly way. Also, the system ends a paused broker if its parent is
                # killed, as the broker's group is then orphaned.
                process_group=0,
            )

    def wait_until_ready(self, until: float) -> Steps[bool]:
        """Wait until the launched process is ready. Returns False if it is not ready at `until`.

        Raises InternalError, with the end of the log, if it exits instead.
        """
        try:
            line = yield from self._read_first_line(until)
            if line is None:
                return False
            self.ready = self._parse_ready_line(line)
        except BaseException:  # after any error, no process may be left running
            self.kill()
            raise
        return True

    def kill_after_start_timeout(self, seconds_max: float) -> OperationTimeout:
        """Kill a process that did not become ready in time, and return the error for it."""
        self.kill()
        return OperationTimeout(
            what=f"the start of {self}{self._log_tail_text(WITHOUT_LOG)}", timeout=seconds_max
        )

    def _read_first_line(self, until: float) -> Steps[bytes | None]:
        """Read the first line of stdout, which is cut short if stdout ends first. Returns None at `until`."""
        while b"\n" not in self._output and len(self._output) < OUTPUT_BYTES_MAX:
            if not (yield Wait(self._stdout_descriptor, until)):
                return None
            if not (data := os.read(self._stdout_descriptor, OUTPUT_BYTES_MAX)):
                break
            self._output += data
        return self._output.partition(b"\n")[0]

    def _parse_ready_line(self, line: bytes) -> dict[str, Any]:
        try:
            ready = json.loads(line)
        except ValueError:
            ready = None
        if not isinstance(ready, dict) or ready.get("event") != "ready":
            status = self._wait_for_exit_status()
            what = f"said {line[:200]!r}" if line else f"exited with status {status}"
            raise InternalError(reason=f"{self} {what} instead of being ready{self._log_tail_text()}")
        return ready

    def stop(self, seconds_max: float) -> Steps[int | None]:
        """Send SIGTERM, wait until the process has exited, and return its exit status.

        Returns None if there was no process. If the process does not exit in time, it is killed, and
        OperationTimeout is raised.
        """
        if self.pid is None:
            return self._reap()
        self.ask_to_stop()
        until = time.monotonic() + seconds_max
        try:
            while (yield Wait(self._stdout_descriptor, until)):
                if not os.read(self._stdout_descriptor, OUTPUT_BYTES_MAX):
                    return self._reap()
        except BaseException:  # also after an interrupt, no process may be left running
            self.kill()
            raise
        self.kill()
        raise OperationTimeout(
            what=f"the stop of {self}{self._log_tail_text(WITHOUT_LOG)}", timeout=seconds_max
        )

    def ends(self) -> Steps[int | None]:
        """Wait until the process exits for any reason. An interrupt of this wait does not affect the process.

        Returns the exit status, which is negative for a signal, or None if there was no process.
        """
        if self._process is None:
            return None
        while not (yield Wait(self._stdout_descriptor, time.monotonic() + ENDS_POLL_SECONDS)) or os.read(
            self._stdout_descriptor, OUTPUT_BYTES_MAX
        ):
            pass
        return self._reap()

    def ask_to_stop(self) -> None:
        """Send SIGTERM, resuming the process if it is paused. Does nothing if it is not running or was sent
        SIGTERM before.
        """
        if self.pid is not None and not self._is_sigterm_sent:
            self._is_sigterm_sent = True
            self.resume()
            self._running().terminate()

    def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited. Does nothing if it is not running."""
        if self.pid is not None:
            self._running().kill()
        self._reap()

    # --- while it runs --------------------------------------------------------------------------------

    def pause(self) -> None:
        """Suspend the process (SIGSTOP) and wait until it is suspended. Raises InvalidRequest if it is not
        running.
        """
        system.suspend(self._running(), is_suspended=self.is_paused)
        self.is_paused = True

    def resume(self) -> None:
        """Resume the process (SIGCONT). Raises InvalidRequest if it is not running."""
        system.resume(self._running())
        self.is_paused = False

    def log(self, bytes_max: int = LOG_BYTES_MAX) -> str:
        """Return the end of the log, which earlier processes also wrote to."""
        try:
            with self._log.open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - bytes_max))
                return file.read(bytes_max).decode("utf-8", "replace")
        except FileNotFoundError:
            return ""

    def __str__(self) -> str:
        return f"broker {self.number}"

    def _log_tail_text(self, nothing: str = "; it logged nothing") -> str:
        lines = self.log(16 << 10).splitlines()[-TAIL_LINES:]
        return "\n".join((LOG_ENDS, *lines)) if lines else nothing

    # --- the process itself ---------------------------------------------------------------------------

    @property
    def _stdout_descriptor(self) -> int:
        assert self._process is not None, "there is a process to read from"
        assert self._process.stdout is not None, "its stdout is a pipe"
        return self._process.stdout.fileno()

    def _running(self) -> subprocess.Popen[bytes]:
        if self.pid is None:
            raise InvalidRequest(reason=f"{self} is not running")
        assert self._process is not None, "it has a pid"
        return self._process

    def _wait_for_exit_status(self) -> int | None:
        """Return the exit status of an exiting process. If it does not exit, kill it and return None."""
        assert self._process is not None, "there is a process to wait for"
        try:
            return self._process.wait(END_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(KILLED_SECONDS_MAX)
            return None

    def _reap(self) -> int | None:
        """Collect the exit status and close the pipes."""
        try:
            return None if self._process is None else self._wait_for_exit_status()
        finally:
            self._close_pipes()

    def _close_pipes(self) -> None:
        if self._process is not None:
            for pipe in (self._process.stdin, self._process.stdout):
                assert pipe is not None, "both are pipes"
                with contextlib.suppress(OSError):
                    pipe.close()
        self._process = None


def message_without_log(error: InternalError | OperationTimeout) -> str:
    """Return a broker process's error as one line without the log excerpt, for users who see the log."""
    what, _, lines = str(error).partition(LOG_ENDS)
    if not lines:
        return what
    if isinstance(error, OperationTimeout):
        return f"{what} did not end within {error.timeout:.3g} s; the log above says how far it got"
    return f"{what}; the log above says why"


@contextlib.contextmanager
def _deferring_ctrl_c() -> Iterator[None]:
    """Delay Ctrl-C until after the block, so that a process started in it can always be stopped."""
    if threading.current_thread() is not threading.main_thread():
        yield  # nothing interrupts other threads
        return
    caught: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, _frame: caught.append(number))
    try:
        yield
    finally:
        if before is not None:  # None: a handler that Python did not install
            signal.signal(signal.SIGINT, before)
        if caught:
            signal.raise_signal(signal.SIGINT)


def _lock_log(log: BinaryIO) -> None:
    """Lock a log for the lifetime of the process that gets it as its stderr.

    The lock belongs to the open file description. The system releases it when the last process that has it
    open ends.
    """
    with contextlib.suppress(OSError):
        # If the log is locked already, or the file system has no locks, only the hint that
        # `has_running_writer` gives is lost.
        system.lock(log.fileno())


def has_running_writer(log: Path) -> bool:
    """Whether any process that was started with this log is still running."""
    try:
        return is_locked(log)
    except OSError:  # it cannot be read, or the file system has no locks
        return False


def is_locked(path: Path) -> bool:
    """Whether a process holds the lock of a file. False if there is no such file. Raises OSError."""
    try:
        with path.open("rb") as file:
            system.lock(file.fileno(), is_shared=True)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False
    return False


def _environment_without_settings() -> dict[str, str]:
    """The environment of this process without variables that change a broker's settings."""
    return {name: value for name, value in os.environ.items() if not _is_setting(name)}


def limit_settings_from_environment() -> dict[str, str]:
    """The environment variables that set a broker's limits, except the stop timeout."""
    return {
        name: value
        for name, value in os.environ.items()
        if _is_setting(name)
        and name.upper().startswith("MILLPOND_LIMITS__")
        and not name.upper().endswith("__STOP_TIMEOUT_MS")
    }


def _is_setting(variable: str) -> bool:
    # A misspelled hold on the feature level must reach the broker, which rejects it.
    return variable.startswith("MILLPOND_") and "__" in variable and "FEATURE_LEVEL" not in variable
