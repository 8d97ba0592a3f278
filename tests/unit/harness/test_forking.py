"""A forked program cannot be told from a new interpreter by what tests look at."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support.forking.starts import Forks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can adopt a process")

PROGRAM = """
import json, os, sys
print(json.dumps({
    "is_forked": "millpond.client" in vars(sys)["modules"],
    "name": __name__,
    "arguments": sys.argv,
    "path": vars(sys)["path"],
    "directory": os.getcwd(),
    "parent": os.getppid(),
    "leads_a_group": os.getpgrp() == os.getpid(),
    "descriptors": sorted(os.listdir("/proc/self/fd")),
    "variable": os.environ["GIVEN"],
    "input": sys.stdin.read(),
}))
sys.exit("the end")
"""


@pytest.fixture(scope="module")
def forks():
    made = Forks()
    yield made
    made.close()


@pytest.fixture(autouse=True)
def _wanted(monkeypatch):
    monkeypatch.delenv("NO_FORKS", raising=False)


def run(words, directory, **variables):
    done = subprocess.run(
        [sys.executable, *words, "one", "-P"],
        input="é",
        cwd=directory,
        env=os.environ | {"GIVEN": "yes", "PYTHONPATH": "further"} | variables,
        process_group=0,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (1, "the end\n")
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    "words", [["-c", PROGRAM], ["program.py"], ["-P", "program.py"]], ids=["text", "file", "safe"]
)
def test_a_forked_program_sees_what_a_new_one_sees(forks, tmp_path, words):
    (tmp_path / "program.py").write_text(PROGRAM)
    new = run(words, tmp_path)
    with forks.in_use(tests_the_interpreter=False):
        assert run(words, tmp_path) == new | {"is_forked": True}
    assert not new["is_forked"]


def test_a_start_that_a_fork_cannot_imitate_takes_a_new_interpreter(forks, tmp_path):
    (tmp_path / "sitecustomize.py").touch()
    with forks.in_use(tests_the_interpreter=False):
        assert not run(["-c", PROGRAM], tmp_path, PYTHONHASHSEED="12")["is_forked"]
        assert not run(["-c", PROGRAM], tmp_path, PYTHONPATH=str(tmp_path))["is_forked"]
        assert not run(["-c", "import sys; sys.path.insert(0, 'old')" + PROGRAM], tmp_path)["is_forked"]
        assert not run(["-X", "utf8", "-c", PROGRAM], tmp_path)["is_forked"]


def test_the_status_of_a_killed_program_is_its_signal(forks):
    with forks.in_use(tests_the_interpreter=False):
        process = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
    process.kill()
    assert process.wait(60) == -signal.SIGKILL
