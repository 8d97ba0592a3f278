"""The chart on Kubernetes' own control plane, with real brokers behind its pods."""

from __future__ import annotations

import http.client
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from millpond.testing import LocalCluster
from millpond_broker.config import load
from tests.deploy.control_plane import ControlPlane
from tests.support.history import RELEASED, extract
from tests.support.recipes import recipe
from tests.support.waiting import block_until

WITHOUT_CHART = "aca6f84"


class Release:
    """The chart in a namespace of its own. Brokers are named by their ids."""

    def __init__(self, plane: ControlPlane, namespace: str, *values: str) -> None:
        self._plane = plane
        self._namespace = namespace
        self.pods_path = f"/api/v1/namespaces/{namespace}/pods"
        self.set_path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/millpond"
        self.upgrade(*values)
        block_until(lambda: len(self.pods()) == 3, "the pods are made")

    def upgrade(self, *values: str) -> None:
        done = self._plane.helm(self._namespace, *values)
        assert done.returncode == 0, done.stderr

    def pods(self) -> dict[int, Any]:
        found = self._plane.must("GET", f"{self.pods_path}?labelSelector=app.kubernetes.io/component=broker")
        return {int(pod["metadata"]["name"].rpartition("-")[2]): pod for pod in found["items"]}

    def uids(self) -> dict[int, str]:
        return {number: pod["metadata"]["uid"] for number, pod in self.pods().items()}

    def set_ready(self, number: int, *, is_ready: bool, uid: str | None = None) -> None:
        """With `uid`, this does nothing if the pod was replaced meanwhile."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        only = {} if uid is None else {"metadata": {"uid": uid}}
        self._plane.call("PATCH", f"{self.pods_path}/millpond-{number}/status", {"status": status, **only})

    def may_evict(self, number: int) -> bool:
        """Whether a drain of its node would stop the broker."""
        name = f"millpond-{number}"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return self._plane.call("POST", f"{self.pods_path}/{name}/eviction?dryRun=All", eviction)[0] == 201


class Nodes:
    """Stands in for the kubelets: it restarts the broker of a replaced pod, and runs the probes."""

    def __init__(self, release: Release, brokers: LocalCluster) -> None:
        self._release = release
        self._brokers = brokers
        self._uids = release.uids()
        self.answers: dict[int, tuple[bool, str]] = {}
        self.restarted: list[int] = []
        self.after_restart: Callable[[int], None] = lambda _number: None

    def step(self) -> None:
        for number, pod in self._release.pods().items():
            uid = pod["metadata"]["uid"]
            if uid != self._uids[number]:
                self._check_may_stop(number)
                self._uids[number] = uid
                self._brokers.restart(number - 1)
                self.restarted.append(number)
                self.after_restart(number)
            self.answers[number] = self._probe(number, pod["spec"]["containers"][0]["readinessProbe"])
            self._release.set_ready(number, is_ready=self.answers[number][0], uid=uid)

    def run_until(self, condition: Callable[[], Any], what: str) -> None:
        block_until(lambda: self.step() or condition(), what)

    @property
    def ready(self) -> set[int]:
        return {number for number, (is_ready, _) in self.answers.items() if is_ready}

    def _check_may_stop(self, number: int) -> None:
        with self._brokers.sync_client() as client:
            for partition in client.admin.describe_topic("orders").partitions:
                assert {*partition.isr, number} == {1, 2, 3}, f"broker {number} was stopped too early"

    def _probe(self, number: int, probe: Any) -> tuple[bool, str]:
        try:
            with closing(
                http.client.HTTPConnection(self._brokers.http_address(number - 1), timeout=30)
            ) as to:
                to.request("GET", probe["httpGet"]["path"])
                answer = to.getresponse()
                return answer.status == 200, answer.read().decode()
        except OSError as error:
            return False, str(error)


def test_upgrades_and_drains_take_a_broker_only_while_all_others_are_in_sync(plane: ControlPlane) -> None:
    release = Release(plane, "rollout")
    with LocalCluster(3) as brokers, brokers.sync_client() as client:
        client.admin.create_topic("orders", partitions=3, replicas=3)
        nodes = Nodes(release, brokers)
        nodes.run_until(lambda: nodes.ready == {1, 2, 3} and release.may_evict(2), "a drain is allowed")

        def lose_the_first(number: int) -> None:
            if number == 3:
                brokers.stop(0)

        nodes.after_restart = lose_the_first
        release.upgrade("image.tag=next")
        nodes.run_until(lambda: "broker 1, which is down" in nodes.answers[3][1], "broker 3 waits")
        nodes.run_until(lambda: not release.may_evict(2), "a drain has to wait")
        assert (nodes.restarted, nodes.ready) == ([3], {2}), "clients still find the cluster"

        brokers.restart(0)
        nodes.run_until(lambda: len(nodes.restarted) == len(nodes.ready) == 3, "the upgrade ends")
        assert nodes.restarted == [3, 2, 1]

        brokers.stop(0)
        nodes.run_until(lambda: not release.may_evict(2), "a drain has to wait")
        assert nodes.ready == {2, 3}, "the others stay with their clients"

        brokers.kill(1)
        brokers.kill(2)
        brokers.restart(1, 2)
        nodes.run_until(lambda: 2 in nodes.ready, "two of three brokers serve after a full stop")


def test_an_upgrade_does_not_begin_while_a_broker_is_down(plane: ControlPlane) -> None:
    """Other changes are possible, and so is a change for the broker that is down."""
    release = Release(plane, "down")
    for number in (1, 2, 3):
        release.set_ready(number, is_ready=number != 1)
    before = release.uids()
    assert "not ready: millpond-1." in plane.helm("down", "image.tag=next").stderr
    release.upgrade("gateway.replicas=3")
    release.upgrade("image.tag=next", "broker.updateStrategy=OnDelete")
    plane.must("DELETE", f"{release.pods_path}/millpond-1")
    block_until(lambda: release.uids().get(1, before[1]) != before[1], "the pod is made again")
    images = {number: pod["spec"]["containers"][0]["image"] for number, pod in release.pods().items()}
    assert [number for number, image in images.items() if image.endswith(":next")] == [1]
    assert release.uids()[3] == before[3]


@pytest.mark.parametrize("commit", [each for each in RELEASED if each != WITHOUT_CHART])
def test_a_released_chart_is_upgraded_in_place(plane: ControlPlane, tmp_path: Path, commit: str) -> None:
    """The API refuses a change of a selector or of the claims, also when labels and a user are added."""
    extract(commit, tmp_path, "deploy/helm", "deploy/monitoring")
    namespace = f"from-{commit}"
    installed = plane.helm(
        namespace, "broker.storage.className=fast", chart=tmp_path / "deploy/helm/millpond"
    )
    assert installed.returncode == 0, installed.stderr
    added = ("commonLabels.team=a", "podSecurityContext.runAsUser=1234")
    upgraded = plane.helm(namespace, *added, options=["--reuse-values"])  # without today's defaults
    assert upgraded.returncode == 0, upgraded.stderr
    path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/millpond"
    security = plane.must("GET", path)["spec"]["template"]["spec"]["securityContext"]
    assert (security["runAsUser"], security["fsGroup"], security["runAsNonRoot"]) == (1234, 10001, True)

    if "networkPolicy" not in yaml.safe_load((tmp_path / "deploy/helm/millpond/values.yaml").read_text()):
        refused = plane.helm(namespace, "networkPolicy.enabled=true", options=["--reuse-values"])
        assert "use --reset-then-reuse-values" in refused.stderr
    upgraded = plane.helm(namespace, "networkPolicy.enabled=true", options=["--reset-then-reuse-values"])
    assert upgraded.returncode == 0, upgraded.stderr


def test_a_broker_gets_its_rack_from_its_node(plane: ControlPlane, tmp_path: Path) -> None:
    """The API server also accepts the gateways, with TLS."""
    gateways = ("mqtt.enabled=true", "kafka.enabled=true", "kafka.tokenSecret=k", "tls.secretName=t")
    pod = Release(plane, "racks", "broker.rack=example.com/row", *gateways).pods()[1]["spec"]
    for name, labels in (("a", {"example.com/row": "row-7"}), ("b", {})):
        plane.must("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
    account = f"/api/v1/namespaces/racks/serviceaccounts/{pod['serviceAccountName']}"
    (tmp_path / "token").write_text(plane.must("POST", f"{account}/token", {"spec": {}})["status"]["token"])
    shutil.copy(plane.directory / "ca.crt", tmp_path)
    (container,) = pod["initContainers"]
    api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(plane.port)}
    file = tmp_path / "broker.toml"

    def run_on(node: str) -> str:
        command = [sys.executable, *container["command"][1:], node, container["args"][1], tmp_path, file]
        return subprocess.run(
            command, env=os.environ | api, capture_output=True, text=True, check=False
        ).stderr

    assert run_on("b") == "node b has no label example.com/row, which broker.rack names\n"
    assert run_on("a") == ""
    assert pod["containers"][0]["args"] == ["broker", "--config", container["args"][-1]]
    others = {
        "MILLPOND_BROKER__ID": "1",
        "MILLPOND_BROKER__DATA_DIR": "data",
        "MILLPOND_DEFAULT_BROKER__LISTEN": "0.0.0.0:7070",
    }
    assert load(file, others, {}).broker.rack == "row-7"


def test_the_deployment_of_the_page_on_workers_is_accepted(plane):
    text = recipe("workers.md", "kind: Deployment")
    path = "/apis/apps/v1/namespaces/default/deployments?dryRun=All&fieldValidation=Strict"
    assert plane.must("POST", path, yaml.safe_load(text))["spec"]["replicas"] == 1
