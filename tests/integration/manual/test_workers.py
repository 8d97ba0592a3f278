"""The page on workers in production: its unit, its Deployment and its autoscaler, on a secured cluster.

The test stands in for systemd, the kubelet and KEDA. It takes every command, variable, path and figure from
the page. `tests/deploy` gives the Deployment to Kubernetes' own API server.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from millpond._local.ports import free_ports
from millpond.tasks import App
from millpond.tasks.worker import DRAIN_SECONDS
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import SECONDS_MAX, localhost
from tests.support.gateway import running
from tests.support.recipes import recipe
from tests.support.waiting import block_until

UNIT = recipe("workers.md", "[Unit]")
MANIFESTS = recipe("workers.md", "kind: Deployment"), recipe("autoscaling.md", "kind: ScaledObject")
OBJECTS = {it["kind"]: it for text in MANIFESTS for it in yaml.safe_load_all(text)}
POD = OBJECTS["Deployment"]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
(TRIGGER,) = OBJECTS["ScaledObject"]["spec"]["triggers"]
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
SHOP = """
import pathlib, time
from millpond.tasks import App

app = App("shop")

@app.task(name="hold")
def hold(until: str) -> None:
    with open("begun", "a") as begun:
        begun.write(until + "\\n")
    while not pathlib.Path(until).exists():
        time.sleep(0.05)
"""


def in_unit(key):
    return re.findall(rf"^{key}=(.*)$", UNIT, re.MULTILINE)


class Site:
    """A secured cluster with the page's tokens, and the directory in which workers run."""

    def __init__(self, cluster, directory):
        self.cluster, self.directory = cluster, directory
        (directory / "shop.py").write_text(SHOP)
        variables = {"MILLPOND_BOOTSTRAP": localhost(cluster), "MILLPOND_TOKEN": cluster.admin_token}
        for commands in recipe("workers.md", "create shop"), recipe("autoscaling.md", "create scaler"):
            environment = os.environ | variables | {"PATH": PATH}
            subprocess.run(["bash", "-ec", commands], cwd=directory, env=environment, check=True)

    def token(self, name):
        return (self.directory / f"{name}.token").read_text().strip()

    def begun(self):
        log = self.directory / "begun"
        return log.read_text().split() if log.exists() else []

    def start_worker(self, stack, command, variable_names):
        """Start a worker as the page does, but on loopback and a free port. Returns when it is ready."""
        assert set(variable_names) == {"MILLPOND_BOOTSTRAP", "MILLPOND_CA", "MILLPOND_TOKEN_FILE"}
        variables = {"MILLPOND_BOOTSTRAP": localhost(self.cluster), "MILLPOND_TOKEN_FILE": "shop.token"}
        (port,) = free_ports(1)
        arguments = [f"127.0.0.1:{port}" if each.endswith("9100") else each for each in command[1:]]
        environment = os.environ | variables | {"PATH": PATH}
        worker = subprocess.Popen([Path(command[0]).name, *arguments], cwd=self.directory, env=environment)
        stack.enter_context(worker)
        stack.callback(worker.kill)

        def is_ready():
            path = CONTAINER["readinessProbe"]["httpGet"]["path"]
            with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10):
                return True
            return False

        block_until(is_ready)
        return worker


@pytest.fixture
def site(tmp_path):
    with LocalCluster(config={"security.required": True}) as cluster:
        yield Site(cluster, tmp_path)


def test_supervisors_wait_for_the_grace_and_for_the_end_of_the_worker():
    (start,), (stop_seconds,) = in_unit("ExecStart"), in_unit("TimeoutStopSec")
    stops = [(shlex.split(start), stop_seconds), (CONTAINER["command"], POD["terminationGracePeriodSeconds"])]
    for command, seconds in stops:
        assert int(seconds) >= int(command[command.index("--grace") + 1]) + DRAIN_SECONDS


def test_workers_scale_from_zero_and_back_by_the_demand_and_no_job_is_cut_off(site):
    metadata, workers, stopped = TRIGGER["metadata"], [], []
    caller = App("shop", bootstrap=site.cluster.bootstrap, token=site.token("shop"))
    with ExitStack() as stack, closing(caller), running(site.cluster.bootstrap) as gateway:
        gateway.token = site.token("scaler")
        hold = caller.task(name="hold")(lambda until: None)

        def scale():
            answer = gateway.call("GET", urlsplit(metadata["url"]).path)
            if answer.status == 503:  # a partition has no leader yet
                return None
            wanted = math.ceil(answer.json[metadata["valueLocation"]] / int(metadata["targetValue"]))
            while len(workers) < wanted:
                names = [each["name"] for each in CONTAINER["env"]]
                workers.append(site.start_worker(stack, CONTAINER["command"], names))
            while len(workers) > wanted:
                stopped.append(workers.pop(0))
                stopped[-1].terminate()
            return wanted

        names = [each.partition("=")[0] for each in in_unit("Environment")]
        workers.append(site.start_worker(stack, shlex.split(*in_unit("ExecStart")), names))
        block_until(lambda: scale() == 0)

        long_jobs = hold.enqueue_many([("long",)] * 10)
        block_until(lambda: scale() == 1 and len(site.begun()) == 10)
        short_jobs = hold.enqueue_many([("short",)] * 30)
        block_until(lambda: scale() == 3 and len(site.begun()) == 40)

        (site.directory / "short").touch()
        short_jobs.results(timeout=SECONDS_MAX)
        block_until(lambda: scale() == 1)
        assert stopped[1].poll() is None, "the worker with the long jobs is in its grace"

        (site.directory / "long").touch()
        long_jobs.results(timeout=SECONDS_MAX)
        block_until(lambda: scale() == 0)
        assert [each.wait(SECONDS_MAX) for each in stopped] == [0] * 4
        assert len(site.begun()) == 40, "no job has begun twice"
