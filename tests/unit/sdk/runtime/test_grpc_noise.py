"""Event loops share gRPC's completion queue without logging errors."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import closing

import pytest

from millpond._runtime import grpc_noise, loop_thread
from tests.support.waiting import WAIT_SECONDS

TWO_LOOPS = """
import asyncio, socket
from millpond._transport.connection.channel import NOTHING, Link
from millpond.v1 import metadata_pb2

class Loop(asyncio.SelectorEventLoop):
    def add_reader(self, file, callback):
        self.completions, self.read_completions = file, callback
        super().add_reader(file, callback)

    def default_exception_handler(self, context):
        super().default_exception_handler(context)
        if isinstance(context["exception"], RuntimeError):
            got_late_completion.set()

got_late_completion = asyncio.Event()

async def open_link():
    return Link(f"127.0.0.1:{server.getsockname()[1]}", "test", lambda: None)

async def start_call(link):
    return link.watch(metadata_pb2.DESCRIPTOR.services_by_name["MetadataService"], "Watch", NOTHING)

with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=Loop) as survivor:
    own_link = survivor.run(open_link())
    loop = survivor.get_loop()
    loop.call_soon(loop.read_completions)  # as if another loop had read the event first
    survivor.run(asyncio.sleep(0))
    with asyncio.Runner(loop_factory=Loop) as other:
        link = other.run(open_link())
        other.get_loop().remove_reader(other.get_loop().completions)  # as if they arrived late
        call = other.run(start_call(link))
        other.run(link.close())
    survivor.run(got_late_completion.wait())
"""


def test_a_program_with_two_event_loops_prints_no_exceptions_of_grpc():
    """It runs in its own process, where no other test's loop can read the completions."""
    ran = subprocess.run(
        [sys.executable, "-c", TWO_LOOPS], capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, "")


@pytest.mark.parametrize("handler", [None, loop_thread._handle_loop_exception])
@pytest.mark.parametrize(
    ("callback", "error"),
    [
        ("on_readable", BlockingIOError()),
        ("on_readable", RuntimeError("Event loop is closed")),
        ("PollerCompletionQueue._handle_events", RuntimeError("something else")),
    ],
)
def test_other_exceptions_are_logged(caplog, handler, callback, error):
    grpc_noise.filter_asyncio_log()
    with closing(asyncio.new_event_loop()) as loop:
        loop.set_exception_handler(handler)
        loop.call_exception_handler({"message": f"Exception in callback {callback}()", "exception": error})
    assert [record.exc_info[1] for record in caplog.records] == [error]
