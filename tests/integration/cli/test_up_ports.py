"""`millpond up` beside programs that have one of its ports."""

from __future__ import annotations

import socket
from pathlib import Path

from tests.integration.cli.running_up import row_of_ports, up


def test_a_protocol_whose_port_is_taken_is_named_and_left_out(tmp_path: Path) -> None:
    first = row_of_ports()
    with (
        socket.create_server(("127.0.0.1", first + 7)),
        up(tmp_path, "--gateway", "--ephemeral", "--brokers", "1", "--port", str(first)) as one,
    ):
        told = one.event("protocol_not_served")
        assert (told["protocol"], told["taken"]) == ("kafka", f"127.0.0.1:{first + 7}")
        assert "kafka" not in one.event("gateway_ready")
