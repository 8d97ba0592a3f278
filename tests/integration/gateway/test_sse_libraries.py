"""The usual libraries for server-sent events read topics and a job's output through restarts of the gateway.

`make console` installs them, and names their folder in `SSE_LIBRARIES`.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import pytest

from millpond.tasks import App
from tests.integration.tasks.conftest import working
from tests.support.emitting import add_speaker
from tests.support.gateway import next_event, open_stream, running
from tests.support.waiting import block_until

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif("SSE_LIBRARIES" not in os.environ, reason="they are not installed: make console"),
]

BUILT: Final = Path(os.environ.get("SSE_LIBRARIES", ""))
SOURCES: Final = Path(__file__).with_name("sse_peers")
READERS: Final = {
    "httpx-sse": (BUILT / "bin/python", SOURCES / "read.py"),
    "eventsource": ("node", SOURCES / "read.mjs", BUILT / "node_modules", "eventsource"),
    "fetch-event-source": ("node", SOURCES / "read.mjs", BUILT / "node_modules", "fetch-event-source"),
}
FIRST: Final = [f"a{number}" for number in range(300)]
LAST: Final = [f"b{number}" for number in range(300)]


def test_each_library_gets_every_value_once(cluster, gateway, name, tmp_path):
    busy, quiet = gateway.topic(), gateway.topic()

    def send(topic, values):
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": value} for value in values])

    def wait_for(stream, last, wanted):
        for library in READERS:
            printed = tmp_path / f"{stream}-{library}"
            block_until(lambda printed=printed: last in printed.read_text().splitlines(), printed.name)
            assert [line for line in printed.read_text().splitlines() if line != "start"] == wanted, library

    with ExitStack() as stack:
        app = stack.enter_context(closing(App(name, bootstrap=cluster.bootstrap, timeout=60)))
        speak = add_speaker(app)
        stack.enter_context(working(app))
        job = speak.enqueue(FIRST, [], LAST)
        send(quiet, ["too early"])
        send(busy, FIRST)
        paths = {
            "busy": f"/v1/topics/{busy}/stream",
            "quiet": f"/v1/topics/{quiet}/stream?start=end",
            "job": f"/v1/apps/{name}/jobs/{job.id}/output",
        }
        with running(cluster.bootstrap) as first:
            for stream, path in paths.items():
                for library, command in READERS.items():
                    printed = stack.enter_context((tmp_path / f"{stream}-{library}").open("w"))
                    reader = subprocess.Popen([*command, f"http://{first.address}{path}"], stdout=printed)
                    stack.enter_context(reader)
                    stack.callback(reader.kill)
            wait_for("busy", FIRST[-1], FIRST)
            wait_for("job", FIRST[-1], FIRST)
            wait_for("quiet", "start", [])
            with open_stream(first, paths["quiet"]) as latest:
                next_event(latest)
                assert latest.readline().startswith(b":"), "by now, each reader has had a comment too"
            first.process.kill()
            first.process.wait()
        send(busy, LAST[:100])
        send(quiet, ["meanwhile"])
        with running(cluster.bootstrap, "--http", first.address):
            wait_for("busy", LAST[99], FIRST + LAST[:100])
            wait_for("quiet", "meanwhile", ["meanwhile"])
        send(busy, LAST[100:])
        job.signal("go")
        with running(cluster.bootstrap, "--http", first.address):
            wait_for("busy", LAST[-1], FIRST + LAST)
            wait_for("job", "end", [*FIRST, *LAST, "end"])
            wait_for("quiet", "start", ["meanwhile"])
