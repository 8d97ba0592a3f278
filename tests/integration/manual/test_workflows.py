"""The four programs of the guide to steps go through kills and a deploy, and the patterns' recipes work."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from types import SimpleNamespace

import pytest

from millpond.tasks import Current
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import ROOT, blocks, localhost
from tests.support.waiting import WAIT_SECONDS, block_until

PAGES = ("steps.md", "signals.md", "children.md")
GUIDE = "".join((ROOT / "docs/tasks" / name).read_text() for name in PAGES)
PROGRAMS = blocks(GUIDE, "python")
RECIPES = blocks((ROOT / "docs/tasks/workflow-patterns.md").read_text(), "py")

# Each line that a program prints is an effect. A worker gets its signal right after its first effect.
EFFECTS = """
import os, time

def print(*words):
    with open("effects", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")
    if number := int(os.environ.pop("SIGNAL", 0)):
        os.kill(os.getpid(), number)
        time.sleep(0.2)
"""


class Deployment:
    """One program of the guide, with its caller and its workers in processes of their own."""

    def __init__(self, code, directory, cluster, stack):
        self.name = code.split()[1].removesuffix(".py")
        self.code = EFFECTS + code
        self.directory = directory / self.name
        self.directory.mkdir()
        self._cluster = cluster
        self._stack = stack

    def start(self, *arguments, **variables):
        variables |= {"MILLPOND_BOOTSTRAP": localhost(self._cluster), "PYTHONDONTWRITEBYTECODE": "1"}
        process = subprocess.Popen(
            [sys.executable, *arguments], cwd=self.directory, env=os.environ | variables
        )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def start_worker(self, number=0):
        return self.start("-m", "millpond", "tasks", "run", f"{self.name}:app", SIGNAL=str(int(number)))

    def release(self, code):
        (self.directory / f"{self.name}.py").write_text(code)

    def go_through_a_kill_and_a_deploy(self):
        self.release(self.code)
        caller = self.start("-c", f"import asyncio, {self.name}; asyncio.run({self.name}.main())")
        assert self.start_worker(signal.SIGKILL).wait(WAIT_SECONDS) == -signal.SIGKILL
        assert self.start_worker(signal.SIGTERM).wait(WAIT_SECONDS) == 0
        new_step = 'await job.astep("new", int)' if "astep" in self.code else 'job.step("new", int)'
        first_line = ":\n    job = current()\n"
        before, _, after = self.code.rpartition(first_line)
        self.release(f"{before}{first_line}    job.patched(new='new')\n    {new_step}\n{after}")
        return caller

    def effects(self):
        return (self.directory / "effects").read_text().splitlines()


@pytest.mark.gate
def test_the_programs_of_the_guide_repeat_only_the_function_whose_worker_is_killed(tmp_path):
    with LocalCluster() as cluster, ExitStack() as stack, ThreadPoolExecutor(len(PROGRAMS)) as threads:
        deployments = [Deployment(code, tmp_path, cluster, stack) for _, code, _ in PROGRAMS]
        callers = list(threads.map(Deployment.go_through_a_kill_and_a_deploy, deployments))
        cluster.kill(0)
        cluster.restart(0)
        for deployment in deployments:
            deployment.start_worker()
        block_until(lambda: all(caller.poll() is not None for caller in callers))

    assert [caller.returncode for caller in callers] == [0] * 4
    for deployment, (_, _, shown) in zip(deployments, PROGRAMS, strict=True):
        lines = shown.splitlines()
        assert deployment.effects() == [lines[0], *lines]


@pytest.mark.parametrize(("program", "test"), [(0, 0), (1, 1)])
def test_the_tests_of_the_guide_pass(millpond_tasks, program, test):
    _, tests, _ = blocks((ROOT / "docs/tasks/running-workflows.md").read_text(), "py")[-1]
    names = {"__name__": "guide"}
    exec(compile(PROGRAMS[program][1] + tests, "running-workflows.md", "exec", dont_inherit=True), names)
    [it for name, it in names.items() if name.startswith("test_")][test](millpond_tasks)


@pytest.fixture
def recipes(millpond_tasks):
    requests = []
    names = {"__name__": "patterns", "reports": {}, "requests_for_scans": requests}
    names["request_scan"] = lambda *request: requests.append(request)
    source = "\n".join(code for _, code, _ in RECIPES)
    exec(compile(source, "workflow-patterns.md", "exec", dont_inherit=True), names)
    return SimpleNamespace(**names, names=names)


def test_polling(recipes, millpond_tasks):
    job = recipes.wait_for_report.enqueue("march")
    millpond_tasks.drain()
    assert job.info().waits_for == "retry"
    recipes.reports["march"] = "ready"
    assert job.result() == "ready"


def test_a_timer_that_can_be_moved(recipes, millpond_tasks):
    first, moved = (millpond_tasks.now + timedelta(days=days) for days in (9, 2))
    job = recipes.alarm.enqueue(first)
    millpond_tasks.drain()
    job.send_message("times", moved)
    assert job.result() == moved
    assert moved <= millpond_tasks.now < first


def test_an_entity_that_takes_commands(recipes, millpond_tasks):
    recipes.tell_cart("ann", "tea")
    millpond_tasks.drain()
    recipes.tell_cart("ann", "milk")
    assert recipes.tell_cart("ann", "check out").result() == ("tea", "milk")


def test_a_step_that_another_program_completes(recipes, millpond_tasks):
    job = recipes.scan.enqueue("letter")
    millpond_tasks.drain()
    ((document, job_id),) = recipes.requests_for_scans
    recipes.app.job(job_id).signal("scanned", f"a {document}")
    assert job.result() == "a letter"


def test_steps_from_a_description(recipes):
    assert recipes.follow.enqueue(["strip", "upper"], " a ").result() == "A"


def test_new_code_for_new_jobs_only(recipes, millpond_tasks):
    recipes.names["VERSION"] = 1
    old = recipes.sign_up.enqueue("ann")
    millpond_tasks.drain()
    recipes.names["VERSION"] = 2
    assert [old.result(), recipes.sign_up.enqueue("bob").result()] == ["the full price", "a discount"]


def test_the_version_step_can_be_deployed_while_jobs_sleep(recipes, millpond_tasks, monkeypatch):
    with monkeypatch.context() as before_the_deploy:
        before_the_deploy.setattr(Current, "step", lambda *_: 1)  # as if the body lacked the step
        job = recipes.sign_up.enqueue("ann")
        millpond_tasks.drain()
    assert [step.name for step in job.info().steps] == ["trial"]
    recipes.names["VERSION"] = 1
    assert job.result() == "the full price"
