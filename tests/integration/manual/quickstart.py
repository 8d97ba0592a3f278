"""Follows the quickstart as its reader would."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).parents[3]
QUICKSTART = ROOT / "docs/start/quickstart.md"
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
SECONDS_MAX = 90
WORKER = "millpond tasks run "


def blocks(text, *languages):
    """The language, the code and the output of each block."""
    return [found.groups() for found in BLOCK.finditer(text) if found[1] in languages]


def localhost(cluster):
    """The one address by which a reader connects. The brokers advertise other ones."""
    return f"localhost:{cluster.bootstrap.split(',')[0].rpartition(':')[2]}"


def run(cluster, directory, workers, block):
    """Run a block as a reader would, compare its output with the page, and return it."""
    language, code, shown = block
    name = named[1] if (named := re.match(r"# (\w+\.py)\n", code)) else "example.py"
    (directory / name).write_text(code)
    command = [sys.executable, name] if language == "python" else ["bash", "-ec", code]
    variables = {
        "MILLPOND_BOOTSTRAP": localhost(cluster),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    if code.startswith(WORKER):
        workers.close()
        worker = subprocess.Popen(["bash", "-ec", f"exec {code}"], cwd=directory, env=os.environ | variables)
        workers.callback(worker.wait, SECONDS_MAX)
        workers.callback(worker.terminate)
        return ""
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert done.returncode == 0, f"{code}\n{done.stdout}\n{done.stderr}"
    assert shown is None or done.stdout == shown, f"{code}\n{done.stderr}"
    return done.stdout


def follow_quickstart(cluster, tmp_path):
    _, *steps = blocks(QUICKSTART.read_text(), "sh", "python")  # the first block starts the cluster
    failover = next(number for number, (_, code, _) in enumerate(steps) if "cluster events" in code)
    with ExitStack() as workers:
        printed = [run(cluster, tmp_path, workers, block) for block in steps[:failover]]
        assert any(output.endswith("created\npaid\n") for output in printed)
        cluster.kill(1)  # new programs connect through the first broker
        assert "created\npaid\nshipped\ndelivered\n" in run(cluster, tmp_path, workers, steps[failover])
        for block in steps[failover + 1 :]:
            run(cluster, tmp_path, workers, block)
        assert "leader_elected" in run(cluster, tmp_path, workers, steps[failover])
