"""Runs a broker or a gateway with a thread that reports its caches to a file.

    python -m tests.soak.probed REPORT MODULE [ARGUMENT ...]

The thread also collects garbage. A gateway does so only after 50,000 new objects, which can take longer than
a short soak. Until then, the reference cycles of closed connections look like a leak.
"""

from __future__ import annotations

import gc
import json
import runpy
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from millpond._local.process import BrokerProcess
from millpond.testing import LocalCluster
from tests.soak.caches import CACHES, Fill
from tests.support.gateway import END_SECONDS, Gateway

REPORT_SECONDS: Final = 15.0
COMMAND: Final = (sys.executable, "-m", "tests.soak.probed")

Instances = set[weakref.ref[Any]]


class ProbedCluster(LocalCluster):
    """Brokers that report their caches."""

    def report_of(self, number: int) -> Path:
        """The file to which a broker reports."""
        assert self._directory is not None
        return self._directory / f"broker-{number + 1}" / "caches.json"

    def _new_broker_process(self, number: int) -> BrokerProcess:
        report = self.report_of(number)
        command = (*COMMAND, str(report), "millpond_broker")
        return BrokerProcess(number, report.with_name("broker.toml"), report.with_name("log"), command)


@contextmanager
def probed_gateway(bootstrap: str, report: Path) -> Iterator[Gateway]:
    """A gateway for all protocols that reports its caches. It has to exit cleanly."""
    ports = [f"--{protocol}=127.0.0.1:0" for protocol in ("http", "mqtt", "kafka")]
    command = [*COMMAND, str(report), "millpond", "gateway", *ports, "-o", "json", "-b", bootstrap]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Gateway(process)
            process.terminate()
            assert process.wait(END_SECONDS) == 0
        finally:
            process.kill()


def read_report(report: Path) -> dict[str, Fill]:
    """The latest report. Raises FileNotFoundError if the reporting thread has failed."""
    return {name: Fill(*fill) for name, fill in json.loads(report.read_text()).items()}


def _track_instances(kind: Any) -> Instances:
    """`gc.get_objects` would miss the instances that are frozen at startup."""
    instances: Instances = set()
    initialize = kind.__init__

    def tracking(self: object, *arguments: object, **options: object) -> None:
        initialize(self, *arguments, **options)
        instances.add(weakref.ref(self, instances.discard))

    kind.__init__ = tracking
    return instances


def _write_report(report: Path, tracked: Mapping[str, Instances]) -> None:
    fills = {}
    for name, (_, measure) in CACHES.items():
        if caches := [cache for each in tracked[name].copy() if (cache := each()) is not None]:
            fills[name] = measure(caches)
    unfinished = report.with_suffix(".new")
    unfinished.write_text(json.dumps(fills))
    unfinished.replace(report)


def _keep_reporting(report: Path, tracked: Mapping[str, Instances]) -> None:
    try:
        while True:
            time.sleep(REPORT_SECONDS)
            if gc.isenabled():  # otherwise garbage is a leak
                gc.collect()
            _write_report(report, tracked)
    finally:
        report.unlink()


def main() -> None:
    """Start the thread, and run the module as `python -m` does."""
    report, module = Path(sys.argv.pop(1)), sys.argv.pop(1)
    tracked = {name: _track_instances(kind) for name, (kind, _) in CACHES.items()}
    _write_report(report, tracked)
    threading.Thread(target=_keep_reporting, args=(report, tracked), daemon=True).start()
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
