"""A real MySQL server on loopback."""

import getpass
import os
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pymysql

from tests.support.waiting import block_until


@contextmanager
def mysql_server(directory, port):
    """The program is in $MYSQL_BIN. `root` has no password, and a wait for a lock fails after 30 seconds.

    The block gets a function that runs a statement, and returns the first column of its rows.
    """

    def query(statement):
        with pymysql.connect(host="127.0.0.1", port=port, user="root", ssl_disabled=True) as connection:
            (cursor := connection.cursor()).execute(statement)
            connection.commit()
            return [row[0] for row in cursor]

    def answers():
        assert server.poll() is None, "MySQL has ended"
        with suppress(pymysql.OperationalError):
            return query("SELECT true")
        return False

    command = [Path(os.environ["MYSQL_BIN"], "mysqld"), "--no-defaults", f"--user={getpass.getuser()}"]
    command += [f"--datadir={directory}", "--innodb-flush-method=nosync", "--innodb-redo-log-capacity=16M"]
    subprocess.run([*command, "--initialize-insecure"], check=True)
    command += ["--bind-address=127.0.0.1", f"--port={port}", "--socket=", "--mysqlx=OFF"]
    with subprocess.Popen([*command, "--sync-binlog=0", "--innodb-lock-wait-timeout=30"]) as server:
        try:
            block_until(answers)
            yield query
        finally:
            server.kill()
