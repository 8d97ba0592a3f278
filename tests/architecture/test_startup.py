"""Imports that the SDK defers are safe in any thread, during a fork, and while Python exits."""

from __future__ import annotations

import ast
import subprocess
import sys

import pytest

from tests.architecture.rules import within
from tests.architecture.surface import MODULES, parsed


def run(program: str, *arguments: str) -> str:
    ended = subprocess.run(
        [sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=False
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout.strip()


def deferred_modules() -> set[str]:
    users = [name for name, path in MODULES.items() if "with importing:" in path.read_text(encoding="utf-8")]
    blocks = [node for name in users for node in ast.walk(parsed(name)) if isinstance(node, ast.With)]
    lines = [line for it in blocks if ast.unparse(it.items[0]) == "importing" for line in it.body]
    return {line.module for line in lines if isinstance(line, ast.ImportFrom)}


AT_EXIT = """
import atexit, importlib, sys
importlib.import_module(sys.argv[1])
from millpond._platform.deferred_imports import importing

def import_all():
    def watch(_frame, event, called):
        assert event != "c_call" or getattr(called, "__self__", None) is not importing
    sys.setprofile(watch)  # it sees the release of the lock
    for name in sys.argv[2:]:
        importlib.import_module(name)
    print("imported")

atexit.register(import_all)
"""


@pytest.mark.parametrize("start", ["millpond.client", "millpond.tasks"])
def test_deferred_modules_are_ours_and_load_at_exit_without_taking_the_lock(start) -> None:
    deferred = deferred_modules()
    assert {"millpond.worker", "millpond.tasks.admin"} <= deferred <= MODULES.keys()
    names = [name for name in deferred if start == "millpond.tasks" or not within(name, "millpond.tasks")]
    assert run(AT_EXIT, start, *sorted(names)) == "imported"


FORK = """
import os, threading, warnings
from millpond._platform.deferred_imports import importing

warnings.simplefilter("ignore", DeprecationWarning)  # about a fork with threads
has_begun, is_forking, done = threading.Event(), threading.Event(), []
os.register_at_fork(before=is_forking.set)

def slow_import():
    with importing:
        has_begun.set()
        is_forking.wait()
        done.append(True)

def is_free():
    thread = threading.Thread(target=lambda: done.append(importing.acquire(timeout=30)))
    thread.start()
    thread.join()
    return done == [True, True]

threading.Thread(target=slow_import).start()
has_begun.wait()
if (child := os.fork()) == 0:
    os._exit(0 if is_free() else 1)
print(os.waitpid(child, 0)[1], is_free())
"""


def test_a_fork_waits_for_a_deferred_import_and_frees_the_lock_in_both_processes() -> None:
    assert run(FORK) == "0 True"


NAMES = """
import pickle, millpond.tasks as tasks
assert "current" not in vars(tasks) and set(tasks.__all__) <= set(dir(tasks))
from millpond.tasks import *
for kind in (getattr(tasks, name) for name in tasks.__all__):
    assert not isinstance(kind, type) or pickle.loads(pickle.dumps(kind)) is kind
print(hasattr(tasks, "missing"), tasks.context.current is current)
"""


def test_every_name_of_the_tasks_package_works_in_a_new_process() -> None:
    assert run(NAMES) == "False True"
