"""A gateway, and real Mosquitto servers on loopback. `make mqtt` installs Mosquitto and MQTT.js."""

from __future__ import annotations

import getpass
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress

import pytest

from millpond.testing import LocalCluster
from tests.support.gateway import running
from tests.support.waiting import block_until

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="module")
def address(cluster: LocalCluster) -> Iterator[str]:
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield gateway.ready["mqtt"]


@pytest.fixture
def mosquitto(tmp_path) -> Iterator[Callable[..., str]]:
    """Starts a server with these further lines of configuration, and returns its address."""
    if shutil.which("mosquitto") is None:
        pytest.skip("Mosquitto is not installed: make mqtt")

    def start(*lines: str) -> str:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        own = (f"listener {port} 127.0.0.1", "allow_anonymous true", f"user {getpass.getuser()}")
        file = tmp_path / f"{port}.conf"
        file.write_text("\n".join((*own, "set_tcp_nodelay true", *lines, "")))
        server = stack.enter_context(subprocess.Popen(["mosquitto", "-c", file]))
        stack.callback(server.kill)

        def is_listening() -> bool:
            assert server.poll() is None, "Mosquitto has ended"
            with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
                return True
            return False

        block_until(is_listening)
        return f"127.0.0.1:{port}"

    with ExitStack() as stack:
        yield start
