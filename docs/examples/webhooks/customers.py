"""Stands in for the customers' servers. A customer is down while the file CUSTOMER.down exists."""

import os
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Endpoint(BaseHTTPRequestHandler):
    """Appends each event to CUSTOMER.log."""

    def do_POST(self) -> None:
        """Receive one event."""
        customer = Path(self.path).name
        event = self.rfile.read(int(self.headers["Content-Length"]))
        if Path(f"{customer}.down").exists():
            self.send_error(503)
            return
        with Path(f"{customer}.log").open("ab") as log:
            log.write(event + b"\n")
        self.send_response(204)
        self.end_headers()


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(os.environ.get("PORT", "8017"))), Endpoint).serve_forever()
