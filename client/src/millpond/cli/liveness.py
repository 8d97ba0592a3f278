"""The HTTP health check and the metrics of `millpond work`, `millpond tasks run` and `millpond_work`."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from millpond import _system
from millpond._runner.forks import private
from millpond.cli.output import say

Troubles = Callable[[], list[str]]
Metrics = Callable[[], str]


class _Server(ThreadingHTTPServer):
    allow_reuse_address = _system.IS_POSIX  # on Windows, it would let two workers have the same port


@contextmanager
def answering(host: str, port: int, troubles: Troubles, metrics: Metrics) -> Iterator[None]:
    """Answer every GET: 200 while there are no troubles, otherwise 503 with a list of them. `/metrics`
    answers with the metrics, for Prometheus.

    This happens in threads of its own, so that it works while the event loop is blocked. Raises OSError if
    the port is not free.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path.partition("?")[0] == "/metrics":
                self._answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", metrics().encode())
                return
            found = troubles()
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
