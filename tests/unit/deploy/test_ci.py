"""`.ci/run` runs its parts, or those that are named, and hides no failure."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
if not (ROOT / ".ci").exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)


@pytest.fixture
def run(tmp_path):
    """Run it where `make` only notes its targets, without a Docker engine."""
    scripts = shutil.copytree(ROOT / ".ci", tmp_path / "project" / ".ci")
    (tmp_path / "bin").mkdir()
    make = 'printf "%s\\n" "$@" >> "$MADE"; echo "NOT TESTED by $1"; [ "$1" != "$FAILING" ]'
    commands = {"make": make, "docker": "exit 1", "java": "", "mvn": "", "go": ""}
    commands |= {"python3.12": "", "python3.13": "", "python3.14": "", "python3.15": "exit 1"}
    for name, body in commands.items():
        command = tmp_path / "bin" / name
        command.write_text(f"#!/bin/sh\n{body}\n")
        command.chmod(0o755)
    made = tmp_path / "made"
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"

    def run(*parts, failing=""):
        made.write_text("")
        done = subprocess.run(
            [scripts / "run", *parts],
            env=os.environ | {"PATH": path, "MADE": str(made), "FAILING": failing},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done, {word for word in made.read_text().split() if re.fullmatch(r"[a-z][a-z-]+", word)}

    return run


def targets_under(heading):
    """The targets in one section of `make help`."""
    section = (ROOT / "Makefile").read_text().split(f"##@ {heading}")[1].split("##@")[0]
    return set(re.findall(r"(?m)^([a-z-]+):.*## ", section))


def test_without_arguments_every_test_runs_but_not_the_matrix(run):
    done, made = run()
    assert done.returncode == 0, done.stdout + done.stderr
    assert made >= {"test", "demo", "docs"} | targets_under("The other tests")
    assert not made & targets_under("The matrix")


def test_the_full_run_adds_the_matrix_and_ends_with_what_was_not_tested(run):
    done, made = run("full")
    assert done.returncode == 0, done.stdout + done.stderr
    prerequisites = {"wheel-check"}
    assert made | prerequisites >= {"test", "release"} | targets_under("The matrix")
    summary = done.stdout.rpartition("processor\n")[2]
    assert "NOT TESTED by mqtt-check" in summary
    assert "NOT TESTED in containers" in summary
    assert "NOT TESTED on Python 3.15" in summary


def test_only_the_parts_that_are_named_run(run):
    done, made = run("demo", "celery")
    assert (done.returncode, made) == (0, {"demo", "celery-check"})


@pytest.mark.parametrize(
    ("target", "part"), [("proofs", "proofs"), ("simulations", "simulations"), ("deploy-check", "deploy")]
)
def test_a_failure_counts_wherever_its_part_runs_and_the_other_parts_go_on(run, target, part):
    done, made = run("proofs", "simulations", "deploy", "mqtt", "celery", failing=target)
    assert done.returncode == 1
    assert re.findall(r"(?m)^(\S+) +FAILED", done.stdout) == [part]
    assert {"mqtt-check", "celery-check"} <= made


def test_an_unknown_part_is_refused_before_anything_runs(run):
    done, made = run("test", "tests")
    assert (done.returncode, made) == (2, set())
    assert "'tests'" in done.stderr
    assert "containers" in done.stderr
