"""`.ci/run` runs the gate, all parts, or those that are named, and hides no failure."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
if not (ROOT / ".ci").exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)

MAKE = """
printf "%s\\n" "$@" >> "$MADE"
echo "made $* with GATE=$GATE PYTEST_ARGS=$PYTEST_ARGS."
echo "NOT TESTED by $1"
[ "$1" != "$INTERRUPTED" ] || kill -TERM 0
[ "$1" = "$FAILING" ] || exit 0
echo "FAILED tests/test_a.py::test_it[a b]@tests/test_a.py - assert False"
echo "ERROR tests/test_b.py - ImportError"
echo "make: *** [Makefile:1: $1] Error $STATUS"
exit 2
"""


@pytest.fixture
def run(tmp_path):
    """Run it where `make` only notes its targets, without a Docker engine."""
    scripts = shutil.copytree(ROOT / ".ci", tmp_path / "project" / ".ci")
    (tmp_path / "bin").mkdir()
    commands = {"make": MAKE, "docker": "exit 1", "java": "", "mvn": "", "go": ""}
    commands |= {f"python3.{minor}": "" for minor in (11, 12, 13, 15)} | {"python3.14": "exit 1"}
    for name, body in commands.items():
        command = tmp_path / "bin" / name
        command.write_text(f"#!/bin/sh\n{body}\n")
        command.chmod(0o755)
    made = tmp_path / "made"
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"

    def run(*parts, failing="", status=1, interrupted="", **variables):
        faults = {"FAILING": failing, "STATUS": str(status), "INTERRUPTED": interrupted}
        own = {"PATH": path, "MADE": str(made), "PYTEST_ARGS": "", "TEST_KUBECONFIG": ""}
        made.write_text("")
        done = subprocess.run(
            [scripts / "run", *parts],
            env=os.environ | own | faults | variables,
            start_new_session=True,  # so that an interrupt reaches only this run
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done, {word for word in made.read_text().split() if re.fullmatch(r"[a-z][a-z-]+", word)}

    return run


def targets_under(heading):
    """The targets in one section of `make help-all`."""
    section = (ROOT / "Makefile").read_text().split(f"##@ {heading}")[1].split("##@")[0]
    return set(re.findall(r"(?m)^([a-z-]+):.*## ", section))


def test_the_gate_runs_the_marked_tests_of_its_parts_and_says_how_much_of_its_budget_it_took(run):
    done, made = run()
    assert done.returncode == 0, done.stdout + done.stderr
    assert made >= {"test", "demo", "docs"} | targets_under("The other parts")
    assert not made & targets_under("Only in")
    assert "made integration with GATE=1 " in done.stdout
    assert re.search(r"The gate took \d+\.\d times as long", done.stdout)


def test_the_full_run_has_all_parts_whole_and_ends_with_what_was_not_tested(run):
    done, made = run("full")
    assert done.returncode == 0, done.stdout + done.stderr
    wanted = {"test", "release"} | targets_under("The other parts") | targets_under("Only in")
    prerequisites = {"dependencies-check"}
    assert made | prerequisites >= wanted
    assert "GATE=1" not in done.stdout
    summary = done.stdout.rpartition("CPU\n")[2]
    assert "NOT TESTED by mqtt" in summary
    assert "NOT TESTED in containers" in summary
    assert "NOT TESTED on Python 3.14" in summary


def test_the_chart_is_tested_only_in_a_cluster_that_is_named_for_it(run, tmp_path):
    (tmp_path / "bin/docker").write_text("#!/bin/sh\n")
    done, made = run("kubernetes", KUBECONFIG="production")
    assert "kubernetes" not in made
    assert "NOT TESTED on a real kubelet" in done.stdout.rpartition("CPU\n")[2]
    assert "kubernetes" in run("kubernetes", TEST_KUBECONFIG="trial")[1]


def test_the_tests_of_steps_run_on_each_supported_python(run):
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    done, _ = run("pythons")
    tried = re.findall(r"made steps-check PYTHON=python(\S+)", done.stdout)
    missing = re.findall(r"NOT TESTED on Python (\S+) \(make steps-check\)", done.stdout)
    assert {*tried, *missing} == set(supported)


def test_only_the_parts_that_are_named_run(run):
    done, made = run("demo", "celery")
    assert (done.returncode, made) == (0, {"demo", "celery"})


@pytest.mark.parametrize("part", ["proofs", "simulations", "deploy-files"])
def test_a_failure_counts_wherever_its_part_runs_and_the_other_parts_go_on(run, part):
    done, made = run("proofs", "simulations", "deploy-files", "mqtt", "celery", failing=part)
    assert done.returncode == 1
    assert re.findall(r"(?m)^(\S+) +FAILED", done.stdout) == [part]
    assert {"mqtt", "celery"} <= made


def test_only_what_has_failed_is_repeated_and_the_table_has_all_parts(run):
    run("demo", "celery", "mqtt", failing="celery")
    done, made = run("--failed", "demo", "celery", "mqtt", failing="celery")
    assert (done.returncode, made) == (1, {"celery"})
    done, made = run("--failed", "demo", "celery", "mqtt")
    assert (done.returncode, made) == (0, {"celery"})
    assert re.findall(r"(?m)^(\S+) +passed", done.stdout) == ["demo", "celery", "mqtt"]
    assert re.findall(r"(?m)^(\S+) .*\(repeated\)", done.stdout) == ["celery"]


@pytest.mark.parametrize(("status", "files"), [(1, "tests/test_a.py tests/test_b.py"), (2, "")])
def test_only_the_files_that_failed_are_repeated_unless_pytest_broke_off(run, status, files):
    run("integration", "demo", failing="integration", status=status)
    done, _ = run("--failed", "integration", "demo")
    assert f"made integration with GATE= PYTEST_ARGS={files}." in done.stdout


def test_what_an_interrupted_run_did_not_finish_is_repeated_although_it_passed_earlier(run):
    run("test", "demo", "celery")
    run("test", "demo", "celery", interrupted="demo")
    done, made = run("--failed", "test", "demo", "celery")
    assert (done.returncode, made) == (0, {"demo", "celery"})


def test_a_part_that_passed_in_the_gate_has_not_passed_whole(run):
    run()
    assert run("--failed", "integration")[1] == {"integration"}


def test_an_unknown_part_is_refused_before_anything_runs(run):
    done, made = run("test", "tests")
    assert (done.returncode, made) == (2, set())
    assert "'tests'" in done.stderr
    assert "containers" in done.stderr
