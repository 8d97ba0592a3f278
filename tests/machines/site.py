"""The administrator's machine and `b1` to `b3`, set up as the page "Deploying" says."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from tests.machines.containers import SECONDS_MAX, Machine, machines_named
from tests.support.recipes import ROOT, recipe
from tests.support.waiting import block_until

BROKER: Final = "millpond-broker"
GATEWAY: Final = "millpond-gateway"
EXPOSURE_MAX: Final = 4.0
FETCH: Final = """\
import ssl, sys, urllib.request
trust = ssl.create_default_context(cafile="cluster/admin/ca.crt")
sys.stdout.buffer.write(urllib.request.urlopen("https://{host}:7075{path}", context=trust, timeout=60).read())
"""
WRITER: Final = """\
import pathlib, time
import millpond.sync

deadline = time.monotonic() + 900
with millpond.sync.connect(timeout=120) as client, client.producer() as producer:
    sent = 0
    while not pathlib.Path("stop").exists() and time.monotonic() < deadline:
        producer.send("{topic}", b"%d" % sent, key=b"%d" % sent)
        sent += 1
        pathlib.Path("writes").touch()
        time.sleep(0.02)
print(sent)
"""


@dataclass
class Site:
    """`admin` is where `millpond init` runs."""

    admin: Machine
    hosts: list[Machine]
    topics: int = 0

    def check_out(self, commit: str, folder: str) -> None:
        """Give the administrator the sources of a commit, or with "" those of the work tree."""
        if not commit:
            commit = _git("stash", "create").decode().strip() or "HEAD"
        (self.admin.root / "home/ops/sources.tar").write_bytes(_git("archive", commit))
        self.admin.run(f"mkdir {folder} && tar -x -f sources.tar -C {folder} && rm -f sources.tar")

    def follow(self, script: str) -> str:
        """Run commands in the administrator's shell."""
        return self.admin.run(f". cluster/admin/env\n{script}")

    def brokers(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.follow("millpond cluster brokers -o json").splitlines()]

    def wait_until_healthy(self) -> None:
        self.follow("millpond cluster wait --brokers 3 --up-to 180")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Send numbered records during the block. No send may fail, and each has to be there once."""
        self.topics += 1
        topic = f"numbers-{self.topics}"
        home = self.admin.root / "home/ops"
        (home / "writer.py").write_text(WRITER.format(topic=topic))
        self.follow(f"rm -f stop writes ended; millpond topic create {topic} --partitions 6")
        self.follow("(/opt/millpond/bin/python writer.py >sent 2>errors || true; touch ended) &")
        try:
            block_until(lambda: (home / "writes").exists() or (home / "ended").exists())
            yield
        finally:
            (home / "stop").touch()
            block_until((home / "ended").exists, seconds=180)
        assert (home / "sent").read_text(), (home / "errors").read_text()
        sent = int((home / "sent").read_text())
        stored = self.follow(f"millpond consume {topic} --no-follow").split()
        assert sorted(map(int, stored)) == list(range(sent))
        print(f"{sent} sends, none failed, each stored once")


def is_active(host: Machine, unit: str = BROKER) -> bool:
    return host.shows(unit, "ActiveState") == "active"


def wait_for_successor(host: Machine, unit: str, pid: str, seconds: float = 90) -> None:
    """Wait until another process runs the unit, and has reported that it is ready."""
    block_until(
        lambda: host.shows(unit, "MainPID") not in (pid, "0") and is_active(host, unit), seconds=seconds
    )


def fetch(site: Site, host: Machine, path: str) -> str:
    return site.admin.run(f"python3 -c '{FETCH.format(host=host.name, path=path)}'")


def exposure(host: Machine, unit: str) -> float:
    rated = host.run(f"systemd-analyze security --no-pager {unit}")
    (level,) = re.findall(r"Overall exposure level for \S+: ([\d.]+)", rated)
    print(f"exposure of {unit}: {level}")
    return float(level)


def _git(*words: str) -> bytes:
    return subprocess.check_output(["git", *words], cwd=ROOT, timeout=SECONDS_MAX)


@contextmanager
def site_of(commit: str, spares: Sequence[str] = ()) -> Iterator[Site]:
    """Install that version everywhere, run its `init`, and install its folders. The machines named in
    `spares` only get the program.
    """
    with machines_named(["admin", "b1", "b2", "b3", *spares]) as (admin, *others):
        hosts = others[:3]
        site = Site(admin, hosts)
        site.check_out(commit, "checkout")
        admin.run("cd checkout\n" + recipe("deploying.md", "python3 -m venv"))
        for host in others:  # the same commands would give the same files, and take a minute
            command = ["cp", "--archive", admin.root / "opt/millpond", host.root / "opt"]
            subprocess.run(command, check=True, timeout=SECONDS_MAX)
        admin.run(recipe("deploying.md", "millpond init b1 b2 b3\n"))
        admin.run(recipe("deploying.md", "install.sh && rm"))
        for host in hosts:
            block_until(lambda host=host: is_active(host), f"the broker of {host.name} is ready")
        yield site
