"""The port for connections with and without TLS takes as many as the limit of open files allows."""

import resource
import socket
from contextlib import ExitStack, closing

from millpond_broker.rpc import mixed_port


def test_a_connection_beyond_the_limit_of_open_files_is_closed_with_a_warning(monkeypatch):
    events = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
    monkeypatch.setattr(mixed_port, "SILENT_SECONDS_MAX", 600)
    monkeypatch.setattr(mixed_port, "event", lambda _log, _level, name, **facts: events.append((name, facts)))
    with closing(mixed_port.MixedPort()) as port, ExitStack() as stack:
        address = "127.0.0.1", port.listen("127.0.0.1:0")
        callers = [stack.enter_context(socket.create_connection(address, 60)) for _ in range(4)]
        assert [each.recv(1) for each in callers[2:]] == [b"", b""]
    assert events == [("few_connections", {"connections_max": 2, "open_files_max": 8})]
