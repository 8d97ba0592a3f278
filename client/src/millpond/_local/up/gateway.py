"""Runs the gateway process of `millpond up`, and restarts it as `Restarts` decides."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from millpond._local.up.restarts import Restarts

STOP_SECONDS_MAX: Final = 10.0
"""How long the gateway may take to stop before it is killed. It stores nothing itself."""

COMMAND: Final = (sys.executable, "-P", "-m", "millpond", "gateway", "--exit-with-parent", "--output", "json")

PROTOCOLS: Final = ("http", "mqtt", "kafka")

Tell = Callable[[str, Mapping[str, Any]], None]


async def supervise_gateway(
    addresses: Sequence[str], bootstrap: str, tell: Tell, *, restart: bool, environment: Mapping[str, str]
) -> None:
    """Run the gateway and restart it when it exits, until the restarts are used up or this task is cancelled.
    `addresses`: the command line options with each protocol's address. `environment`: the variables with
    which the gateway connects to the cluster.
    """
    restarts = Restarts(restart)
    while True:
        since = time.monotonic()
        process = await asyncio.create_subprocess_exec(
            *COMMAND,
            *addresses,
            *("--bootstrap", bootstrap),
            stdin=PIPE,  # closed when this process ends for any reason
            stdout=PIPE,
            stderr=PIPE,
            env={**os.environ, **environment},
            process_group=0,  # so that Ctrl-C in a terminal does not reach it
        )
        try:
            said = await _report_output(process, tell)
        finally:
            await _stop_process(process)
        wait = restarts.after(time.monotonic() - since)
        facts = {"status": process.returncode, "said": said, "restart_in_seconds": wait}
        tell("gateway_ended", facts)
        if wait is None:
            return
        await asyncio.sleep(wait)


async def _report_output(process: Process, tell: Tell) -> str:
    """Report the gateway's output until it exits, and return the last line of its standard error."""
    assert process.stdout is not None, "both are pipes"
    assert process.stderr is not None, "both are pipes"
    if line := await process.stdout.readline():
        ready = json.loads(line)
        tell("gateway_ready", {key: ready[key] for key in PROTOCOLS if key in ready} | {"pid": process.pid})
    said = ""
    async for line in process.stderr:
        said = line.decode("utf-8", "replace").rstrip()
        tell("gateway_said", {"line": said})
    await process.wait()
    return said


async def _stop_process(process: Process) -> None:
    if process.returncode is not None:
        return
    try:
        process.terminate()
        async with asyncio.timeout(STOP_SECONDS_MAX):
            await process.wait()
    except TimeoutError:
        pass
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
