"""A real PostgreSQL server on loopback, which a test can stop and start."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg

from tests.support.waiting import WAIT_SECONDS, block_until


class Postgres:
    """The programs are in $POSTGRES_BIN. The user `test` may do everything, without a password."""

    def __init__(self, port):
        self.port = port
        self.url = f"postgresql://test@127.0.0.1:{port}/postgres"

    def __enter__(self):
        self._programs = Path(os.environ["POSTGRES_BIN"]).resolve()
        self._directory = tempfile.mkdtemp(prefix="millpond-postgres-")
        self._options = {"cwd": self._directory, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            nobody = pwd.getpwnam("nobody")
            os.chown(self._directory, nobody.pw_uid, nobody.pw_gid)
            self._options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        options = ["--username=test", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run([self._programs / "initdb", *options, "data"], check=True, **self._options)
        self._start()
        return self

    def __exit__(self, *_):
        self._stop()
        shutil.rmtree(self._directory)

    @contextmanager
    def stopped(self):
        """End all connections and the server, and start it again after the block."""
        self._stop()
        try:
            yield
        finally:
            self._start()

    def query(self, statement, *values):
        """Run a statement on a connection of its own, and return the first column of its rows."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statement, values or None)
            return [row[0] for row in cursor] if cursor.description else []

    def _start(self):
        settings = ["--listen_addresses=127.0.0.1", "--unix_socket_directories=", "--fsync=off"]
        settings += ["--max_prepared_transactions=2"]
        command = [self._programs / "postgres", "-D", "data", f"--port={self.port}", *settings]
        self._server = subprocess.Popen(command, **self._options)
        block_until(self._answers)

    def _answers(self):
        assert self._server.poll() is None, "PostgreSQL has ended"
        with suppress(psycopg.OperationalError):
            return self.query("SELECT true")
        return False

    def _stop(self):
        self._server.send_signal(signal.SIGINT)  # its "fast" shutdown
        self._server.wait(WAIT_SECONDS)
