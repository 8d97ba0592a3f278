"""A copy of the checkout, with a Compose project, an image and ports that no user's cluster has."""

import os
import re
import shutil
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.support.history import ROOT, extract
from tests.support.waiting import block_until

IMAGE = "millpond:test"
SECONDS_MAX = 900
"""The first command builds the image."""
BOOTSTRAP = "127.0.0.1:27070,127.0.0.1:27080,127.0.0.1:27090"
PORTS = {
    f"MILLPOND_{kind}_{broker}": str(27060 + 10 * broker + offset)
    for broker in (1, 2, 3)
    for kind, offset in (("PORT", 0), ("HTTP_PORT", 2), ("DIRECT_PORT", 3))
} | {"MILLPOND_GATEWAY_PORT": "27075", "MILLPOND_MQTT_PORT": "27076", "MILLPOND_KAFKA_PORT": "27077"}


class Project:
    def __init__(self, compose, directory):
        self.name = f"millpond-test-{uuid.uuid4().hex[:8]}"
        self.directory = directory
        self._compose = compose
        self.environment = os.environ | PORTS
        self.environment |= {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "COMPOSE": compose,
            "COMPOSE_PROJECT_NAME": self.name,
            "PROJECT": self.name,
            "PORT": "27070",
            "MAKEFLAGS": "",
            "MILLPOND_IMAGE": IMAGE,
            "MILLPOND_BOOTSTRAP": BOOTSTRAP,
        }

    def check_out(self, commit=None):
        """Write a release or the working tree into the directory. Untracked files there stay."""
        for sources in "client", "broker":
            shutil.rmtree(self.directory / sources, ignore_errors=True)
        if commit:
            extract(commit, self.directory)
            script = self.directory / "deploy/docker/cluster.py"
            script.write_text(script.read_text().replace("millpond:local", IMAGE))
            return
        for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.directory / name)

    def adapt(self, text):
        """Give a block of the manual this project's names and ports."""
        text = re.sub(r"\b(70[789]\d|8000)\b", r"2\1", text)
        text = text.replace("millpond_clients", f"{self.name}_clients").replace("millpond:compose", IMAGE)
        if self._compose == "docker-compose":
            text = text.replace(" --wait", "; while docker compose ps | grep -q starting; do sleep 1; done")
            text = text.replace("compose exec", "compose exec -T")
        return text.replace("docker compose", self._compose)

    def run(self, script, *, cwd=None, status=0, **environment):
        """Return all output of a shell script."""
        done = subprocess.run(
            ["bash", "-ec", self.adapt(script)],
            cwd=cwd or self.directory,
            env=self.environment | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
        assert done.returncode == status, done.stdout[-5000:]
        return done.stdout

    def remove(self):
        self.run("docker compose down --volumes --timeout 1")


@contextmanager
def checked_writes(client):
    """Send numbers before, during and after the block. Each must then be stored once, in order."""
    client.admin.create_topic("numbers", partitions=3)
    acknowledged = []
    stop = threading.Event()

    def write():
        with client.producer() as producer:
            while not stop.wait(0.002):
                number = len(acknowledged)
                producer.send("numbers", b"%d" % number, partition=number % 3)
                acknowledged.append(number)

    def wait_for_more():
        wanted = len(acknowledged) + 300
        block_until(lambda: len(acknowledged) >= wanted or writing.done())

    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        try:
            wait_for_more()
            yield
            wait_for_more()
        finally:
            stop.set()
        writing.result()
    with client.consumer("numbers", start="beginning", stop="end") as consumer:
        stored = [int(record.value) for record in consumer]
    for partition in range(3):
        assert [number for number in stored if number % 3 == partition] == acknowledged[partition::3]
    print(f"{len(acknowledged)} acknowledged, {len(stored)} stored")
