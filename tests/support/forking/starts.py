"""Lets `subprocess.Popen` fork our programs from a process that has done their imports.

Imports are most of the start of a broker, a gateway or a command, and the tests start them some thousand
times. The forked process is a true child with its own streams, group, directory and environment, so tests
signal it and wait for it like any other. A start that a fork cannot imitate takes a new interpreter.

All forks of one server share a seed for `hash`. Only Linux can adopt a process.
`NO_FORKS=1` gives every program a new interpreter there too.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import re
import resource
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

ROOT = Path(__file__).parents[3]
SERVER = Path(__file__).with_name("server.py")
ANSWER_SECONDS_MAX = 120.0
PR_SET_CHILD_SUBREAPER = 36

KINDS = {
    "millpond_broker": "broker",
    "tests.support.cloud_broker": "broker",
    "tests.support.faulty_broker": "broker",
    "tests.support.traced_broker": "broker",
    "millpond": "command",
}
"""The kind of server for each module."""
PROGRAM_OF_A_TEST = "sdk"
"""The kind for a program that a test brings."""

ABOUT_IMPORTS = re.compile(r"\bsys\.(path|modules|meta_path)\b|\b(gevent|eventlet)\b")
"""A program with these words chooses, patches or inspects its modules, so none may be loaded before it."""

READ_AT_START = ("PYTHON", "GRPC_", "LC_", "LANG", "TZ", "MALLOC_", "LD_", "COVERAGE_")
"""The beginnings of the variables that Python or a library reads before a fork could change them."""

_execute_child = subprocess.Popen._execute_child
_PARAMETERS = inspect.signature(_execute_child)
_NEED_AN_EXEC = ("executable", "preexec_fn", "shell", "gid", "gids", "uid")
_PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in environment.items()
        if name.startswith(READ_AT_START) and name != "PYTHONPATH"
    }


def _changes_imports(environment: Mapping[str, str]) -> bool:
    """Whether PYTHONPATH may replace a module that a server has loaded, or run code before it."""
    places = [Path(each) for each in environment.get("PYTHONPATH", "").split(os.pathsep) if each]
    return any((place / name).exists() for place in places for name in ("sitecustomize.py", "millpond"))


def _kind_of(words: list[str], directory: Path) -> str | None:
    """The kind of server that can fork this command."""
    match [word for word in words[:5] if word != "-P"]:
        case [sys.executable, "-m", "millpond", "gateway", *_]:
            return "gateway"
        case [sys.executable, "-m", module, *_] if module in KINDS:
            return KINDS[module]
        case [sys.executable, "-m", module, *_] if module.startswith(("tests.integration.", "tests.chaos.")):
            return _kind_of_program(_read(ROOT / f"{module.replace('.', '/')}.py"))
        case [sys.executable, "-c", text, *_]:
            return _kind_of_program(text)
        case [sys.executable, script, *_] if script.endswith(".py"):
            return _kind_of_program(_read(directory / script))
    return None


def _kind_of_program(text: str | None) -> str | None:
    return None if text is None or ABOUT_IMPORTS.search(text) else PROGRAM_OF_A_TEST


def _read(path: Path) -> str | None:
    return path.read_text(encoding="utf-8") if path.is_file() else None


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Adopt only for a moment, since nobody here would collect the orphans of other programs."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class _Server:
    """A running `server.py`. It ends when its socket is closed, also by the death of this process."""

    def __init__(self, kind: str, environment: Mapping[str, str]) -> None:
        self.socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.socket.settimeout(ANSWER_SECONDS_MAX)
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", SERVER, str(theirs.fileno()), kind],
                executable=sys.executable,  # so that this start is not taken for one to fork
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=environment,
            )
        assert self.socket.recv(100) == b"ready", f"the modules of the {kind} could not be imported"

    def fork(self, request: dict, descriptors: list[int]) -> int:
        """Return the id of a new child of this process."""
        with _adopting_orphans():
            socket.send_fds(self.socket, [json.dumps(request).encode()], descriptors)
            return int(self.socket.recv(100))

    def close(self) -> None:
        self.socket.close()
        self.process.kill()
        self.process.wait(ANSWER_SECONDS_MAX)


class Forks:
    """The servers of one process of tests. Each starts when it is first needed."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}
        self._lock = threading.Lock()
        self._owner = os.getpid()
        self._environment: dict[str, str] = {}

    @property
    def pids(self) -> set[int]:
        """The processes of the servers, which no test has left behind."""
        return {server.process.pid for server in self._servers.values()}

    @property
    def descriptors(self) -> set[int]:
        """Their sockets."""
        return {server.socket.fileno() for server in self._servers.values()}

    @contextmanager
    def in_use(self, *, tests_the_interpreter: bool) -> Iterator[None]:
        """While it lasts, `subprocess.Popen` forks brokers, gateways, commands and the programs of tests.

        If a test is about how Python begins and ends a program, its own programs are not forked, and the
        others end with Python's whole teardown.
        """
        if sys.platform != "linux" or os.environ.get("NO_FORKS"):
            yield
            return
        if not self._environment:
            self._environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

        def execute_child(*arguments: object) -> None:
            if not self._fork(_PARAMETERS.bind(*arguments).arguments, tests_the_interpreter):
                _execute_child(*arguments)

        with patch.object(subprocess.Popen, "_execute_child", execute_child):
            yield

    def close(self) -> None:
        while self._servers:
            self._servers.popitem()[1].close()

    def _fork(self, start: dict, tests_the_interpreter: bool) -> bool:
        """Do the work of `Popen._execute_child`, which has these arguments. False if a fork cannot."""
        is_plain = isinstance(start["args"], list | tuple) and not any(start[it] for it in _NEED_AN_EXEC)
        directory = Path(start["cwd"] or ".").absolute()
        if not is_plain or not directory.is_dir() or os.getpid() != self._owner:
            return False
        words = [os.fsdecode(word) for word in start["args"]]
        environment = dict(os.environ if start["env"] is None else start["env"])
        starts_alike = _read_at_start(environment) == _read_at_start(self._environment)
        kind = _kind_of(words, directory)
        is_wanted = not tests_the_interpreter if kind == PROGRAM_OF_A_TEST else kind is not None
        if not is_wanted or not starts_alike or _changes_imports(environment):
            return False
        pipes = start["p2cread"], start["c2pwrite"], start["errwrite"]
        streams = [number if pipe == -1 else pipe for number, pipe in enumerate(pipes)]
        request = {
            "words": words,
            "environment": {name: os.fspath(value) for name, value in environment.items()},
            "directory": str(directory),
            "open_files": resource.getrlimit(resource.RLIMIT_NOFILE),
            "numbers": [0, 1, 2, *start["pass_fds"]],
            "may_skip_teardown": kind == "command" and not tests_the_interpreter,
            "is_session": start["start_new_session"],
            "group": start["process_group"],
        }
        process = start["self"]
        with self._lock:
            if kind not in self._servers:
                self._servers[kind] = _Server(kind, self._environment)
            process.pid = self._servers[kind].fork(request, [*streams, *start["pass_fds"]])
        process._child_created = True
        process._close_pipe_fds(*(start[name] for name in _PIPES))
        return True


FORKS = Forks()
"""Those of this process. `tests/conftest.py` puts them to use."""
