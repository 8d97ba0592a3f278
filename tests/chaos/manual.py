"""Runs the commands of the page "Chaos testing" against real containers, with shorter durations.

`.ci/run container-faults` runs it with PROJECT and PORT in the environment, and then removes that project.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import suppress
from typing import Final

import docker

from tests.chaos.containers import Containers
from tests.support.recipes import ROOT, recipe

SECONDS_MAX: Final = 1800
"""The first run builds the image."""


def run(
    command: str, *, minutes: float = 0, interrupt_when_paused: Containers | None = None
) -> tuple[int, str]:
    """Return the exit status and the output of a command of the page."""
    command = re.sub(r"MINUTES=\d+", f"MINUTES={minutes}", command)
    with subprocess.Popen(
        ["bash", "-c", command],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            if interrupt_when_paused:
                _until_paused(interrupt_when_paused, process)
                os.killpg(process.pid, signal.SIGINT)
            output, _ = process.communicate(timeout=SECONDS_MAX)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
    print(f"$ {command.strip()}\n{output}", flush=True)
    assert "Traceback" not in output
    return process.returncode, output


def _until_paused(containers: Containers, process: subprocess.Popen[str]) -> None:
    while "paused" not in containers.statuses().values():
        with suppress(subprocess.TimeoutExpired):
            output, _ = process.communicate(timeout=0.2)
            raise AssertionError(f"it paused no broker:\n{output}")


def main() -> None:
    # A background job of a script ignores SIGINT, and the commands that we start would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    project = os.environ["PROJECT"]
    place = os.environ["CHAOS_ARGS"] = f"--project {project} --port {os.environ['PORT']}"
    status, output = run(recipe("chaos.md", "make chaos MINUTES=2"), minutes=1)
    assert status == 0
    for line in recipe("chaos.md", "PASSED").splitlines():
        assert f"\n{line.partition('  ')[0]}" in output, line

    status, output = run(
        recipe("chaos.md", "--plant-loss").replace("--plant-loss", f"'--plant-loss {place}'")
    )
    assert status != 0
    assert "FAILED: lost" in output

    subprocess.run(["make", "up", "SECURE=1"], cwd=ROOT, timeout=SECONDS_MAX, check=True)
    containers = Containers(docker.from_env(), project)
    assert "already exists" in run("make chaos")[1]

    del os.environ["CHAOS_ARGS"]
    on_running = recipe("chaos.md", "RUNNING=1")
    assert run(on_running)[0] == 0
    _, output = run(f"NEMESIS=pause {on_running}", minutes=1, interrupt_when_paused=containers)
    assert "Interrupted" in output
    assert set(containers.statuses().values()) == {"running"}


if __name__ == "__main__":
    main()
