"""Terminals, process pools and backups work on macOS, as `macos/` simulates it."""

import os
import pty
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import millpond.sync

HERE = Path(__file__).parent
DEADLINE_SECONDS = 60

WITHOUT_POLL = """
import select, sys
import millpond.cli, millpond.client
select.poll = lambda: sys.exit("macOS cannot poll a terminal")
sys.exit(millpond.cli.main(sys.argv[1:]))
"""


@pytest.fixture
def started(millpond_cluster, tmp_path, name):
    """Start Python with these arguments. The topic `name` exists."""
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=1)
    environment = {
        **os.environ,
        "PYTHONPATH": str(HERE / "macos"),
        "MACOS_SYNCS": str(tmp_path / "syncs"),
        "MILLPOND_BOOTSTRAP": millpond_cluster.bootstrap,
    }

    @contextmanager
    def start(*arguments, **streams):
        with subprocess.Popen(
            [sys.executable, *arguments], cwd=tmp_path, env=environment, **streams
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    return start


def test_produce_reads_a_terminal_and_consume_writes_to_one(started, name):
    ours, theirs = pty.openpty()
    with os.fdopen(ours, "r+b", buffering=0) as keyboard, os.fdopen(theirs, "r+b", buffering=0) as terminal:
        keyboard.write(b"typed\n\x04")
        with started("-c", WITHOUT_POLL, "produce", name, stdin=terminal) as process:
            assert process.wait(DEADLINE_SECONDS) == 0
        assert keyboard.readline() == b"typed\r\n", "the terminal's echo"
        with started("-c", WITHOUT_POLL, "consume", name, "--no-follow", stdout=terminal) as process:
            assert process.wait(DEADLINE_SECONDS) == 0
        assert b"typed" in keyboard.readline()


def test_the_processes_of_a_pool_die_with_the_worker(started, millpond_cluster, name):
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        server.settimeout(DEADLINE_SECONDS)
        with millpond.sync.connect(millpond_cluster.bootstrap) as client, client.producer() as producer:
            producer.send(name, str(server.getsockname()[1]).encode())
        with started(HERE / "windows/programs.py", "die_when_told", name, stdin=subprocess.PIPE):
            connections = [stack.enter_context(server.accept()[0]) for _ in range(2)]
        for connection in connections:
            connection.settimeout(DEADLINE_SECONDS)
            assert connection.recv(1) == b""


def test_a_backup_flushes_the_drive(started, name, tmp_path):
    with started("-m", "millpond", "backup", "copy", "--topic", name) as process:
        assert process.wait(DEADLINE_SECONDS) == 0
    syncs = {tuple(line.split()[:2]) for line in (tmp_path / "syncs").read_text().splitlines()}
    assert syncs == {("F_FULLFSYNC", "file"), ("F_FULLFSYNC", "directory")}
