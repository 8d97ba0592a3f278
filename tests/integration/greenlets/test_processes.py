"""Under gevent the client's loop shares the main thread, and so its forks and signals."""

import os
import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_SECONDS

START = """
from gevent import monkey
monkey.patch_all()
import asyncio, gevent, os, signal, sys
from millpond.tasks import App

app = App(sys.argv[1], timeout=90)
nothing = app.task(lambda: None)

def in_loop(function):
    async def plan(_jobs):
        asyncio.get_running_loop().call_soon(function)
    app.session.call(plan)
"""
PROGRAMS = {
    "the loop does not go on in a child": """
beats = []
def beat():
    beats.append(os.getpid())
    asyncio.get_running_loop().call_later(0.001, beat)
in_loop(beat)
child = os.fork()
nothing.enqueue()
assert (os.getpid() in beats) == bool(child)
assert not child or os.waitpid(child, 0)[1] == 0
""",
    "Ctrl-C in the loop reaches the program": """
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    in_loop(lambda: signal.raise_signal(signal.SIGINT))
    gevent.event.Event().wait()
except KeyboardInterrupt:
    nothing.enqueue()
""",
    "the loop outlasts the loss of its tracer": """
import greenlet
nothing.enqueue()
greenlet.settrace(None)
nothing.enqueue()
assert asyncio._get_running_loop() is None
""",
    "single calls keep to the normal path, whose waits let others run": """
for _ in range(40):
    nothing.enqueue()
(topic,) = app.session.fast_path.lanes.values()
assert not topic.pipeline.socket_pool.wanted and not topic.pipeline.socket_pool._members
""",
    "a busy loop lets others run": """
def again():
    asyncio.get_running_loop().call_soon(again)
in_loop(again)
nothing.enqueue()
""",
}


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.gate
def test_a_program_ends_well(program, millpond_cluster, name):
    ended = subprocess.run(
        [sys.executable, "-c", START + PROGRAMS[program], name],
        env=os.environ | {"MILLPOND_BOOTSTRAP": millpond_cluster.bootstrap},
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert (ended.returncode, ended.stderr) == (0, "")
