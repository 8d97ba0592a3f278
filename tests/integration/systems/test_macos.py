"""Brokers, gateways, fixtures and the embedded queue work on macOS, as `macos/` simulates it."""

import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]

PRODUCE = """
from millpond import embedded
with embedded.open("queue") as queue:
    queue.produce(b"key", b"value")
"""


@pytest.fixture
def on_macos(tmp_path):
    """Run Python with these arguments to its end, and return its status and its output."""

    def run(*arguments, **variables):
        environment = {
            **os.environ,
            "PYTHONPATH": str(HERE / "macos"),
            "PYTHONTZPATH": "",
            "MACOS_SYNCS": str(tmp_path / "syncs"),
            **variables,
        }
        with (tmp_path / "output").open("w") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=tmp_path,
                env=environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            return process.wait(), (tmp_path / "output").read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
            process.wait()

    return run


def syncs_in(directory):
    return [line.split(" ", 2) for line in (directory / "syncs").read_text().splitlines()]


@pytest.mark.proofs
def test_the_main_job_runs_and_every_sync_flushes_the_drive(on_macos, tmp_path):
    status, output = on_macos(HERE / "main_job.py")
    assert status == 0, output
    assert "the main job is right on darwin" in output
    syncs = syncs_in(tmp_path)
    assert {call for call, _, _ in syncs} == {"F_FULLFSYNC"}
    for home in "data/broker-1", "data/broker-2", "data/broker-3", "queue":
        in_logs = [
            (kind, Path(path).suffix)
            for _, kind, path in syncs
            if path.startswith(str(tmp_path / home)) and "/partitions/" in path
        ]
        assert {("file", ".log"), ("directory", "")} <= set(in_logs), home
    names = Counter(str(path).casefold() for path in tmp_path.rglob("*"))
    assert max(names.values()) == 1, "macOS takes names that differ only in case as one"


@pytest.mark.proofs
def test_the_fixtures_and_a_cluster_with_tls_work(on_macos, tmp_path):
    (tmp_path / "test_mine.py").write_text("""
import millpond.sync
from millpond.testing import LocalCluster

def test_fixtures(millpond_cluster, millpond_topic):
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(millpond_topic)

def test_tls():
    with LocalCluster(secure=True) as cluster:
        cluster.kill(0)
        cluster.restart(0)
""")
    only_ours = ["-p", "millpond.testing.plugin"]
    status, output = on_macos("-m", "pytest", *only_ours, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert status == 0, output
    assert "2 passed" in output


def test_a_port_takes_connections_with_and_without_tls_also_if_temporary_paths_are_long(on_macos, tmp_path):
    (temporary := tmp_path / ("long" * 25)).mkdir()
    tests = ROOT / "tests/integration/encryption/test_brokers.py"
    options = ["-k", "change_over", "-p", "no:cacheprovider"]
    status, output = on_macos("-m", "pytest", tests, *options, TMPDIR=str(temporary))
    assert status == 0, output


def test_a_file_system_without_full_syncs_gets_fsync_and_one_warning(on_macos, tmp_path):
    status, output = on_macos("-c", PRODUCE, MACOS_FULL_SYNC_ERROR="ENOTSUP")
    assert status == 0, output
    assert output.count("refuses F_FULLFSYNC") == 1
    assert {(call, kind) for call, kind, _ in syncs_in(tmp_path)} == {
        ("fsync", "file"),
        ("fsync", "directory"),
    }


def test_a_full_sync_that_fails_is_not_repeated_as_fsync(on_macos, tmp_path):
    """Rule 40."""
    failing = '    import os; os.environ["MACOS_FULL_SYNC_ERROR"] = "EIO"\n    queue.produce(b"key", b"lost")'
    status, output = on_macos("-c", PRODUCE + failing)
    assert status == 1
    assert "StorageFailed" in output
    assert {call for call, _, _ in syncs_in(tmp_path)} == {"F_FULLFSYNC"}


@pytest.mark.proofs
@pytest.mark.parametrize(("limit_mib", "expected"), [(64, 1), (4096, 0)])
def test_a_process_that_takes_too_much_memory_ends(on_macos, limit_mib, expected):
    program = f"""
import time
from millpond_broker.platforms import limit_memory
limit_memory({limit_mib} << 20)
taken, start = b"x" * (100 << 20), time.process_time()
while time.process_time() < start + 0.3:
    sum(range(100_000))
"""
    assert on_macos("-c", program) == (expected, "")


@pytest.mark.parametrize("module", ["millpond_broker.platforms", "millpond_gateway.shared.platforms"])
def test_an_infinite_hard_limit_of_open_files_gives_a_finite_soft_one(on_macos, module):
    program = f"""
import os, {module} as platforms
platforms.raise_descriptor_limit()
for _ in range(500):
    os.dup(1)
"""
    assert on_macos("-c", program) == (0, "")


def test_a_silent_peer_is_given_up_with_the_options_of_macos(on_macos):
    program = """
import socket
from millpond_broker.platforms import limit_silence
with socket.socket() as link:
    limit_silence(link, 10_000)
    options = socket.TCP_KEEPALIVE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, 18
    print(*(link.getsockopt(socket.IPPROTO_TCP, option) for option in options))
"""
    assert on_macos("-c", program) == (0, "1 1 10 10000\n")
