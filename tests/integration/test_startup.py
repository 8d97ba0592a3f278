"""A short program loads only the modules that its call needs."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from millpond.admin import Erasure
from millpond.tasks._values.classes import name_of_class
from tests.architecture.rules import within

pytestmark = [pytest.mark.everyday, pytest.mark.new_interpreter]

UNNEEDED = (
    "millpond._transport.backup",
    "millpond._transport.worker",
    "millpond.admin",
    "millpond.consumer",
    "millpond.table",
    "millpond.tasks._rules.attempts",
    "millpond.tasks.admin",
    "millpond.tasks.context",
    "millpond.transaction",
    "millpond.worker",
    "millpond_broker",
)
ENQUEUE = """
import gc

def settings():
    return gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()

before = settings()
from millpond.tasks import App

@App(sys.argv[1], timeout=60).task
def echo(number: int) -> int:
    return number

echo.enqueue(1)
assert settings() == before
"""
PRODUCE = """
from millpond.cli import main

assert main(["produce", sys.argv[1]]) == 0
"""


def loaded_by(program, cluster, name) -> list[str]:
    printed = subprocess.check_output(
        [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)", name],
        input="hello\n",
        text=True,
        env=os.environ | {"MILLPOND_BOOTSTRAP": cluster.bootstrap},
    )
    return [module for module in printed.split() if module.startswith("millpond")]


def test_an_enqueue_loads_no_consumer_worker_or_admin_client(millpond_cluster) -> None:
    loaded_by(
        ENQUEUE, millpond_cluster, "startup"
    )  # the app's first job needs the admin client for its topics
    loaded = loaded_by(ENQUEUE, millpond_cluster, "startup")
    assert [name for name in loaded if within(name, UNNEEDED)] == []
    assert len(loaded) <= 320


def test_the_command_produce_loads_no_consumer_worker_or_admin_client(millpond_cluster, topic) -> None:
    loaded = loaded_by(PRODUCE, millpond_cluster, topic)
    assert [name for name in loaded if within(name, (*UNNEEDED, "millpond.tasks"))] == []
    assert len(loaded) <= 235


def test_a_caller_finds_the_class_of_a_result_from_the_admin_client():
    name = name_of_class(Erasure)
    program = f"from millpond.tasks._values.classes import class_named; print(class_named({name!r}).__name__)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["Erasure"]
