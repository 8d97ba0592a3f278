"""No connection keeps a thread of a worker's health check, or keeps a supervisor out."""

import socket
from contextlib import ExitStack, suppress

import pytest

from millpond.cli import liveness
from tests.support.waiting import WAIT_SECONDS


@pytest.fixture
def connect(monkeypatch):
    said = []
    monkeypatch.setattr(liveness, "say", said.append)
    monkeypatch.setattr(liveness, "CONNECTION_SECONDS", 10 * WAIT_SECONDS)
    with liveness.answering("127.0.0.1", 0, list, str), ExitStack() as stack:
        port = int(said[0].rpartition(":")[2].rstrip("/"))
        yield lambda: stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_SECONDS))


def answer_to(connection, request=b""):
    """The start of the answer, or nothing if the server has hung up."""
    with suppress(ConnectionError):
        connection.sendall(request)
        return connection.recv(12)
    return b""


def test_the_oldest_silent_connections_make_room(connect, monkeypatch):
    monkeypatch.setattr(liveness, "CONNECTIONS_MAX", 3)
    silent = [connect() for _ in range(6)]
    assert answer_to(connect(), b"GET / HTTP/1.1\r\n\r\n") == b"HTTP/1.0 200"
    assert [answer_to(each) for each in silent[:3]] == [b""] * 3


def test_a_request_that_is_never_finished_is_ended(connect, monkeypatch):
    monkeypatch.setattr(liveness, "CONNECTION_SECONDS", 0.05)
    assert answer_to(connect(), b"GET / HTTP/1.1\r\n") == b""


def test_a_request_beyond_the_limit_is_not_parsed(connect):
    header = b"Cookie: " + b"x" * liveness.REQUEST_BYTES_MAX
    assert answer_to(connect(), b"GET / HTTP/1.1\r\n" + header + b"\r\n\r\n") == b""
