"""The processor time of three idle brokers and an idle worker, beside a released version in the same run:
`python -m bench.idle`.

The versions take turns. Each runs some jobs first, so that their topics, streams and coordinators exist.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from millpond.tasks import App
from millpond.testing import LocalCluster

BROKERS: Final = 3
FIRST_JOBS: Final = 40
WAIT_SECONDS: Final = 60.0
SETTLE_SECONDS: Final = 12.0
"""The pause after the jobs, in which the brokers store their outcomes and write their first checkpoints."""
RATIO_MAX: Final = 0.25
"""The target for brokers and worker together, against dcfd3290."""

Figures = dict[str, float]
"""The share of a core in percent, by who has used it."""

app = App("bench")


@app.task(name="echo")
def echo(number: int) -> int:
    return number


def processor_seconds(pid: int) -> float:
    """Return what a process and its children have used so far. Threads that have ended count too."""
    clock = ~pid << 3 | 2  # Linux's clock_getcpuclockid
    children: list[int] = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            children += map(int, (thread / "children").read_text().split())
    return time.clock_gettime(clock) + sum(map(processor_seconds, children))


def measure(seconds: float) -> Figures:
    """Measure the millpond of this process."""
    with LocalCluster(BROKERS) as cluster:
        os.environ["MILLPOND_BOOTSTRAP"] = cluster.bootstrap
        command = [sys.executable, "-m", "millpond", "tasks", "run", "idle:app"]
        with subprocess.Popen(command, cwd=Path(__file__).parent, stderr=subprocess.DEVNULL) as worker:
            try:
                for number in range(FIRST_JOBS):
                    echo.enqueue(number).result(timeout=WAIT_SECONDS)
                app.close()
                time.sleep(SETTLE_SECONDS)
                pids = {"brokers": [broker.pid for broker in cluster._brokers], "worker": [worker.pid]}
                before = {who: sum(map(processor_seconds, pids[who])) for who in pids}
                time.sleep(seconds)
                used = {who: sum(map(processor_seconds, pids[who])) - before[who] for who in pids}
            finally:
                worker.terminate()
    used["together"] = sum(used.values())
    return {who: 100 * used[who] / seconds for who in used}


def measured_with(sources: Path, names: tuple[str, ...], seconds: float) -> Figures:
    command = [sys.executable, "-P", __file__, "--alone", "--seconds", str(seconds)]
    python_path = os.pathsep.join(str(sources / name) for name in names)
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": python_path})
    figures: Figures = json.loads(output)
    return figures


def compare(options: argparse.Namespace) -> None:
    from tests.support.history import ROOT, SOURCES, extract_source  # noqa: PLC0415 - `--alone` runs without the tests

    today: list[Figures] = []
    released: list[Figures] = []
    with tempfile.TemporaryDirectory() as directory:
        extract_source(options.commit, Path(directory))
        for _ in range(options.rounds):
            today.append(measured_with(ROOT, SOURCES, options.seconds))
            released.append(measured_with(Path(directory), SOURCES, options.seconds))

    print(f"{'% of a core':12}{'today':>10}{options.commit:>10}{'ratio':>10}")
    for who in today[0]:
        now = median(each[who] for each in today)
        then = median(each[who] for each in released)
        ratio = median(new[who] / old[who] for new, old in zip(today, released, strict=True))
        print(f"{who:12}{now:10.2f}{then:10.2f}{ratio:10.2f}")
    print(f"The target for both together is at most {RATIO_MAX} of dcfd3290.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.idle", description=__doc__)
    parser.add_argument("--commit", default="dcfd3290", help="the version to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="for each version in a round")
    parser.add_argument("--alone", action="store_true", help="only this version, once, as JSON")
    options = parser.parse_args()
    if options.alone:
        print(json.dumps(measure(options.seconds)))
    else:
        compare(options)


if __name__ == "__main__":
    main()
