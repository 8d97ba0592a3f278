"""Input past a limit costs little: each process here has 500 MB. With `-s`, the figures are printed."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from millpond.testing import LocalCluster
from tests.support.gateway import rows, running

CAP: Final = 500_000_000
CAPPED: Final = f"""
import atexit, resource, runpy
resource.setrlimit(resource.RLIMIT_DATA, ({CAP}, {CAP}))
atexit.register(lambda: print(open("/proc/self/status").read()))
runpy.run_module("millpond", run_name="__main__")
"""
POLL: Final = '{"time": 1, "process": "p", "f": "poll", "partition": "a-0", "records": %s}\n'
SEND: Final = '{"time": 1, "process": "p", "f": "send", "kind": "ok", "partition": "a-0", "values": []}\n'
FILTER: Final = "topics: {a: {queues: {q: {filter: '%s'}}}}"
FILES: Final = {
    "apply, values": ("apply", lambda: "[" + "a," * 1_100_000 + "]", "more than 1,000,000 keys and values"),
    "apply, bytes": ("apply", lambda: "#" * (17 << 20), "more than 16 MiB"),
    "apply, filter": ("apply", lambda: FILTER % ("(" * 500_000), "more than 2000 characters"),
    "check, values": (
        "check",
        lambda: "[" + "{}," * 10_000_000 + "0]",
        "more than 1,000,000 keys and values",
    ),
    "check, bytes": ("check", lambda: "\n" * (65 << 20), "--mib-max allows more"),
    "check, offsets": ("check", lambda: SEND + POLL % [[0, 0], [2**62, 1]], "nothing is wrong"),
}

linux = pytest.mark.skipif(sys.platform != "linux", reason="the cap and the peak are those of Linux")


def report(what: str, size: int, began: float, status: str) -> None:
    peak = int(status.partition("VmHWM:")[2].split()[0]) * 1024
    print(
        f"\n{what}: {size / 1e6:.1f} MB of input, {time.monotonic() - began:.1f} s, peak {peak / 1e6:.0f} MB"
    )


@pytest.fixture(scope="module")
def large():
    with LocalCluster(config={"limits.batch_bytes_max": 16_000_000}) as cluster:
        yield cluster


@linux
@pytest.mark.parametrize("what", FILES)
def test_a_file_is_answered_within_the_cap(what, large, tmp_path, monkeypatch):
    command, text, says = FILES[what]
    size = (file := tmp_path / "file").write_text(text())
    monkeypatch.setenv("MILLPOND_BOOTSTRAP", large.bootstrap)
    began = time.monotonic()
    words = [sys.executable, "-c", CAPPED, command, str(file)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    file.unlink()
    assert says in done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    report(what, size, began, done.stdout)


@linux
def test_a_search_passes_records_that_are_too_much_to_build(large):
    values = [
        b'{"id": 7, "parts": [' + b"{}," * 5_000_000 + b'"needle"]}',
        json.dumps({"id": "a" + "\u0301\u0316" * 75_000}, ensure_ascii=False).encode(),
        b'{"id": 7}',
    ]
    with large.sync_client() as client:
        client.admin.create_topic("large", partitions=1, config={"record_bytes_max": 15_500_000})
        with client.producer() as producer:
            for value in values:
                producer.send("large", value, headers={"content-type": b"application/json"})
    with running(large.bootstrap) as gateway:
        resource.prlimit(gateway.process.pid, resource.RLIMIT_DATA, (CAP, CAP))
        for query, offset in (("field=id%3D7", 2), ("text=needle", 0)):
            began = time.monotonic()
            found = rows(gateway, f"/v1/topics/large/messages?{query}", "messages")
            assert [each["offset"] for each in found] == [offset]
            status = Path(f"/proc/{gateway.process.pid}/status").read_text()
            report(f"search, {query}", sum(map(len, values)), began, status)
