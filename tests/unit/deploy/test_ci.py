"""`.ci/run` runs the gate, all parts, or those that are named, and hides no failure."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
if not (ROOT / ".ci").exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)

MAKE = """
printf "%s\\n" "$@" >> "$MADE"
echo "made $* with GATE=$GATE PLANTED_SINCE=$PLANTED_SINCE."
echo "NOT TESTED by $1"
[ "$1" != "$INTERRUPTED" ] || kill -TERM 0
if [ "$1" = integration ] && [ -n "$COMMANDS" ]; then
    eval "$COMMANDS"
    exit
fi
[ "$1" = "$FAILING" ] || exit 0
echo "the reason of $1"
echo "make: *** [Makefile:1: $1] Error 1"
seq 100
exit 2
"""


@pytest.fixture
def run(tmp_path):
    """Run it where `make` only notes its targets, without a Docker engine."""
    scripts = shutil.copytree(ROOT / ".ci", tmp_path / "project" / ".ci")
    (tmp_path / "project/tests/upgrade").mkdir(parents=True)
    (tmp_path / "project/tests/upgrade/released.txt").write_text("older\nlatest\n")
    (tmp_path / "bin").mkdir()
    commands = {"make": MAKE, "docker": "exit 1", "java": "", "mvn": "", "go": ""}
    commands |= {f"python3.{minor}": "" for minor in (11, 12, 13, 15)} | {"python3.14": "exit 1"}
    for name, body in commands.items():
        command = tmp_path / "bin" / name
        command.write_text(f"#!/bin/sh\n{body}\n")
        command.chmod(0o755)
    made = tmp_path / "made"
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"

    inherited = {name: value for name, value in os.environ.items() if name != "PLANTED_SINCE"}

    def run(*parts, failing="", interrupted="", **variables):
        faults = {"FAILING": failing, "INTERRUPTED": interrupted}
        own = {"PATH": path, "MADE": str(made), "PYTEST_ARGS": "", "TEST_KUBECONFIG": ""}
        made.write_text("")
        done = subprocess.run(
            [scripts / "run", *parts],
            env=inherited | own | faults | variables,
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


TEST_FILE = """
import os, pathlib, signal, time, pytest

def test_first():
    with open(os.environ["MADE"], "a") as made:
        print("ran-NAME", file=made)

def test_second():
    print("the output of NAME")
    exec(os.environ.get("IN_NAME", ""))
"""
INTERRUPT = "os.killpg(0, signal.SIGINT); time.sleep(60)"
KILL = "os.killpg(0, signal.SIGKILL)"
FAIL = "raise ValueError('the message')"
WORKERS = "-n 1 --dist loadgroup"


@pytest.fixture
def run_tests(run, tmp_path):
    """Run a part that calls pytest on the files a, b and c, once for each of `commands`.

    `IN_b` is code for the last test of b. Returns the result, and the files that ran.
    """
    project = tmp_path / "project"
    shutil.copy(ROOT / "tests/progress.py", project / "conftest.py")
    (project / "pytest.ini").touch()
    (project / ".gitignore").write_text("build\n__pycache__\n.pytest_cache\n")
    for name in "abc":
        (project / f"tests/test_{name}.py").write_text(TEST_FILE.replace("NAME", name))
    subprocess.run("git init --quiet && git add .gitignore", shell=True, cwd=project, check=True)

    def run_tests(*options, commands=("",), **variables):
        pytest = f"'{sys.executable}' -m pytest -p xdist.plugin -p pytest_timeout"
        script = " && ".join(f"{pytest} {arguments}" for arguments in commands)
        done, _ = run(
            *options, "integration", COMMANDS=script, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **variables
        )
        return done, "".join(re.findall(r"ran-(\w)", (tmp_path / "made").read_text()))

    return run_tests


def summary_of(done):
    return done.stdout.rpartition("CPU\n")[2]


@pytest.mark.parametrize("ending", [INTERRUPT, KILL], ids=["Ctrl-C", "kill"])
def test_an_interrupted_part_resumes_at_the_files_that_have_not_passed(run_tests, ending):
    assert run_tests(IN_b=ending)[1] == "ab"
    done, files = run_tests("--failed")
    assert (done.returncode, files) == (0, "bc")
    assert re.findall(r"\((\w+)\)", summary_of(done)) == ["resumed"]


def test_an_interrupted_part_prints_its_failures_so_far(run_tests):
    done, _ = run_tests(IN_a=FAIL, IN_b=INTERRUPT)
    assert done.stdout.splitlines()[-3:-1] == [
        "FAILED in integration: tests/test_a.py::test_second - ValueError: the message",
        "UNFINISHED in integration: tests/test_b.py::test_second",
    ]


@pytest.mark.parametrize("ending", [INTERRUPT, "os._exit(1)"], ids=["Ctrl-C", "only pytest dies"])
def test_an_interrupted_part_starts_again_after_an_uncommitted_change(run_tests, tmp_path, ending):
    run_tests(IN_b=ending)
    (tmp_path / "project/new.py").touch()
    assert run_tests("--failed")[1] == "abc"


@pytest.mark.parametrize("arguments", ["", WORKERS])
def test_after_a_fix_only_the_failed_files_run_and_the_summary_counts_the_others(
    run_tests, tmp_path, arguments
):
    done, _ = run_tests(commands=[arguments], IN_b=FAIL)
    assert done.returncode == 1
    assert "the output of b" in summary_of(done)
    assert done.stdout.splitlines()[-2].endswith("tests/test_b.py::test_second - ValueError: the message")
    (tmp_path / "project/fix.py").touch()
    done, files = run_tests("--failed", commands=[arguments])
    assert (done.returncode, files) == (0, "b")
    assert "earlier tree: 2)" in summary_of(done)


def test_each_pytest_command_of_a_part_resumes_separately(run_tests):
    commands = [f"-k first {WORKERS}", "tests"]
    assert run_tests(commands=commands, IN_b=KILL)[1] == "abcab"
    done, files = run_tests("--failed", commands=commands)
    assert (done.returncode, files) == (0, "bc")


def test_without_the_option_all_files_run_again(run_tests):
    run_tests(IN_b=FAIL)
    assert run_tests()[1] == "abc"


def test_the_summary_names_a_timeout_a_crash_and_a_file_that_cannot_be_imported(run_tests, tmp_path):
    (tmp_path / "project/tests/test_d.py").write_text("import absent_module\n")
    timeout, crash = "signal.raise_signal(signal.SIGALRM)", "os.abort()"
    done, _ = run_tests(commands=[f"{WORKERS} --timeout 50"], IN_a=timeout, IN_c=crash)
    messages = dict(re.findall(r"(?m)^FAILED in integration: tests/(\S+) - (.*)", summary_of(done)))
    assert "Timeout" in messages["test_a.py::test_second"]
    assert "crashed" in messages["test_c.py::test_second"]
    assert "absent_module" in messages["test_d.py"]
    assert "Fatal Python error" in summary_of(done)


def test_the_summary_has_the_output_of_a_failed_command_that_is_not_pytest(run):
    done, _ = run("demo", "celery", failing="demo")
    assert "the reason of demo" in summary_of(done)


def test_only_the_full_run_has_all_planted_bugs_and_it_does_not_count_a_run_with_fewer(run):
    assert "PLANTED_SINCE=latest." in run("planted")[0].stdout
    assert run("--failed", "planted")[1] == set()
    assert "made planted WORKERS=2 with GATE= PLANTED_SINCE=." in run("--failed", "full")[0].stdout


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
