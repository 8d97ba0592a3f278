"""`.ci/run` runs all of its parts, or those that are named."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / ".ci" / "run"
if not SCRIPT.exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)


@pytest.fixture
def run(tmp_path):
    """Run it where `make` only notes its targets, without a Docker engine; its status, targets and errors."""
    (tmp_path / "project" / ".ci").mkdir(parents=True)
    script = shutil.copy(SCRIPT, tmp_path / "project" / ".ci")
    (tmp_path / "bin").mkdir()
    make = 'echo "$1" >> "$MADE"; [ "$1" != "$FAILING" ]'
    commands = {"make": make, "docker": "exit 1", "pyenv": "exit 1", "java": "", "mvn": ""}
    commands |= {"python3.13": "", "python3.15": "exit 1"}
    for name, body in commands.items():
        command = tmp_path / "bin" / name
        command.write_text(f"#!/bin/sh\n{body}\n")
        command.chmod(0o755)
    made = tmp_path / "made"
    made.touch()
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"

    def run(*parts, failing=""):
        done = subprocess.run(
            [script, *parts],
            env=os.environ | {"PATH": path, "MADE": str(made), "FAILING": failing},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done.returncode, made.read_text().split(), done.stderr

    return run


def test_without_arguments_everything_runs(run):
    status, made, _ = run()
    assert status == 0
    made.remove("proofs-simulated")  # these two run beside the later parts
    made.remove("check-systems")
    assert [*dict.fromkeys(each for each in made if "python" not in each)] == [  # Pythons differ by machine
        "test",
        "test-around",
        ".tools/uv/.installed",
        ".venv/.installed-dev",
        "proofs-real",
        "docs",
        "install-check",
        "proto-check",
        "grpc-check",
        ".tools/.installed",
        "deploy-check",
        ".kafka/kcat/.installed",
        ".kafka/.installed",
        "kafka-check",
        ".mqtt/mosquitto/.installed",
        "mqtt-check",
        ".tools/postgresql/.installed",
        "django-check",
        "celery-check",
        "chromium",
        "console-check",
        "demo",
    ]


def test_only_the_parts_that_are_named_run(run):
    status, made, _ = run("demo", "proto")
    assert (status, [each for each in made if "python-3.11" not in each]) == (0, ["demo", "proto-check"])


@pytest.mark.parametrize(
    "failing", ["proofs-real", "proofs-simulated", "check-systems", "test-python", "demo"]
)
def test_a_failure_counts_in_the_background_and_beside_it(run, failing):
    assert run("pythons", "systems", "proofs", "demo", failing=failing)[0] == 1


def test_an_unknown_part_is_refused_before_anything_runs(run):
    status, made, errors = run("test", "tests")
    assert (status, made) == (2, [])
    assert "'tests'" in errors
    assert "containers" in errors
