"""Serves the HTTP health check and metrics of `millpond work`, `millpond tasks run` and `millpond_work`."""

from __future__ import annotations

import io
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final

from millpond._runner.forks import private
from millpond._streams.listening import listening_socket
from millpond.cli.output import say

HealthProblems = Callable[[], list[str]]
Metrics = Callable[[], str]

CONNECTION_SECONDS: Final = 10.0
"""How long a connection may take to send its request and to read the answer."""
CONNECTIONS_MAX: Final = 64
"""The most open connections, each of which has a thread. A further one ends the oldest, so that idle
connections cannot lock out a health check.
"""
REQUEST_BYTES_MAX: Final = 32 << 10


class _Server(ThreadingHTTPServer):
    def __init__(self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler]) -> None:
        self._lock = threading.Lock()
        self._deadlines: dict[socket.socket, float] = {}
        """The open connections, the oldest first."""
        super().__init__(address, handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening_socket(*address, CONNECTIONS_MAX)
        self.server_port = self.socket.getsockname()[1]

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._deadlines[request] = time.monotonic() + CONNECTION_SECONDS
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._deadlines.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """End the connections that are overdue or too many. The server calls this after each new connection,
        and ten times a second.
        """
        with self._lock:
            for connection, deadline in list(self._deadlines.items()):
                if len(self._deadlines) > CONNECTIONS_MAX or deadline <= time.monotonic():
                    del self._deadlines[connection]
                    with suppress(OSError):  # the peer has gone
                        connection.shutdown(socket.SHUT_RDWR)


class _BoundedHandler(BaseHTTPRequestHandler):
    """Parses a request only if it is complete and within REQUEST_BYTES_MAX. Otherwise it hangs up."""

    def handle(self) -> None:
        with suppress(OSError):  # the connection has ended
            head = bytearray()
            while line := self.rfile.readline(REQUEST_BYTES_MAX - len(head)):
                head += line
                if line in (b"\r\n", b"\n"):
                    self.rfile.close()
                    self.rfile = io.BytesIO(head)
                    self.handle_one_request()
                    return


@contextmanager
def answering(host: str, port: int, health_problems: HealthProblems, metrics: Metrics) -> Iterator[None]:
    """Answer every GET: 200 while there are no health problems, otherwise 503 with a list of them. `/metrics`
    answers with the metrics, for Prometheus.

    This happens in threads of its own, so that it works while the event loop is blocked. Raises OSError if
    the port is not free.
    """

    class Handler(_BoundedHandler):
        def do_GET(self) -> None:
            if self.path.partition("?")[0] == "/metrics":
                self._answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", metrics().encode())
                return
            found = health_problems()
            status = HTTPStatus.SERVICE_UNAVAILABLE if found else HTTPStatus.OK
            body = json.dumps({"status": "failing" if found else "ok", "troubles": found}).encode() + b"\n"
            self._answer(status, "application/json", body)

        def _answer(self, status: HTTPStatus, kind: str, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - named by the standard library
            """Log nothing, since supervisors ask every few seconds."""

    with _Server((host, port), Handler) as server, private(server.socket):
        server.daemon_threads = True
        serving = threading.Thread(
            target=server.serve_forever, args=(0.1,), name="millpond-http", daemon=True
        )
        serving.start()
        say(f"answering at http://{host}:{server.server_port}/")
        try:
            yield
        finally:
            server.shutdown()
            serving.join()
