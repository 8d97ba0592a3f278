"""Every code block of docs/operate/kubernetes.md, in its order, on Kubernetes' own control plane.

There are no nodes and no image. So `Node` reports brokers as ready, and runs the commands of Jobs and of
`kubectl exec` as processes, against a real broker that has the security settings of the chart's.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from millpond.testing import LocalCluster
from tests.deploy.control_plane import ControlPlane
from tests.support.waiting import block_until

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/operate/kubernetes.md"
NAMESPACE = "guide"
CORE, APPS = f"/api/v1/namespaces/{NAMESPACE}", f"/apis/apps/v1/namespaces/{NAMESPACE}"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

WITHOUT_NODES = """
docker() { echo "$@" >> docker.log; }
kubectl() {
    case $1 in
    exec) command kubectl wait --for=create "pod/$2" && shift 3 && echo "$@" >> exec.log ;;
    logs) command kubectl get "$2" && cat "logs/${2#job/}" ;;
    *) command kubectl "$@" ;;
    esac
}
"""
"""Stands before each block, for the commands that need an engine or a kubelet. The test reads the logs."""


class Node:
    """Stands in for the kubelets and the storage."""

    def __init__(self, plane: ControlPlane, folder: Path, cleanup: ExitStack) -> None:
        self._plane = plane
        self._folder = folder
        self._cleanup = cleanup
        self._brokers: dict[bool, LocalCluster] = {}
        """By whether they require credentials."""

    def items(self, kind: str) -> list[Any]:
        return list(self._plane.must("GET", f"{CORE}/{kind}")["items"])

    def broker_pods(self) -> list[Any]:
        return [pod for pod in self.items("pods") if pod["spec"]["containers"][0]["name"] == "broker"]

    def step(self) -> None:
        for claim in self.items("persistentvolumeclaims"):
            if claim["status"]["phase"] == "Pending":
                self._report("persistentvolumeclaims", claim, {"phase": "Bound"})
        for pod in self.items("pods"):
            if pod["status"]["phase"] != "Pending":
                continue
            if pod["spec"]["restartPolicy"] == "Never":
                self._run_job(pod)
            else:
                self._report(
                    "pods", pod, {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
                )

    def has_settled(self) -> bool:
        """Whether all brokers are ready, and have the latest change."""
        self.step()
        brokers = self._plane.must("GET", f"{APPS}/statefulsets/millpond")
        status = brokers["status"]
        is_current = status.get("observedGeneration") == brokers["metadata"]["generation"]
        counts = [status.get("readyReplicas"), status.get("updatedReplicas")]
        return (
            is_current
            and counts == [3, 3]
            and [pod["status"]["phase"] for pod in self.broker_pods()] == ["Running"] * 3
        )

    def broker(self) -> LocalCluster:
        """A broker with the security settings of the release's."""
        spec = self._plane.must("GET", f"{APPS}/statefulsets/millpond")["spec"]["template"]["spec"]
        variables = {each["name"]: each.get("value") for each in spec["containers"][0]["env"]}
        is_secured = variables.get("MILLPOND_SECURITY__REQUIRED") == "true"
        path = variables.get("MILLPOND_SECURITY__FIRST_TOKEN_FILE")
        if (is_secured, path) not in self._brokers:
            config: dict[str, Any] = {"security.required": is_secured}
            if path:
                config["security.first_token_file"] = _placed(path, self._mount(spec))
            self._brokers[is_secured, path] = self._cleanup.enter_context(LocalCluster(config=config))
        return self._brokers[is_secured, path]

    def run(self, command: list[str], **variables: str) -> str:
        environment = {"PATH": PATH, "PYTHONPATH": os.environ.get("PYTHONPATH", ""), **variables}
        environment["MILLPOND_BOOTSTRAP"] = self.broker().bootstrap
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, timeout=120
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def _run_job(self, pod: Any) -> None:
        (container,) = pod["spec"]["containers"]
        mounts = self._mount(pod["spec"])
        variables = {each["name"]: _placed(each["value"], mounts) for each in container["env"]}
        output = self.run(["millpond", *(_placed(each, mounts) for each in container["args"])], **variables)
        (self._folder / "logs" / pod["metadata"]["labels"]["job-name"]).write_text(output)
        self._report("pods", pod, {"phase": "Succeeded"})

    def _mount(self, spec: Any) -> dict[str, Path]:
        """Write the volumes of a pod to folders, and return those by their places in the container."""
        folders = {}
        for volume in spec["volumes"]:
            files = {}
            if "secret" in volume:
                name = volume["secret"]["secretName"]
                data = self._plane.must("GET", f"{CORE}/secrets/{name}")["data"]
                files = {
                    item["path"]: base64.b64decode(data[item["key"]]).decode()
                    for item in volume["secret"]["items"]
                }
            elif "configMap" in volume:
                name = volume["configMap"]["name"]
                files = self._plane.must("GET", f"{CORE}/configmaps/{name}")["data"]
            else:
                name = volume["persistentVolumeClaim"]["claimName"]
                self._plane.must("GET", f"{CORE}/persistentvolumeclaims/{name}")
            folder = folders[volume["name"]] = self._folder / "volumes" / name
            folder.mkdir(parents=True, exist_ok=True)
            for file, text in files.items():
                (folder / file).write_text(text)
        mounts = spec["containers"][0]["volumeMounts"]
        return {each["mountPath"]: folders[each["name"]] for each in mounts if each["name"] in folders}

    def _report(self, kind: str, thing: Any, status: Any) -> None:
        """This does nothing if the object was replaced meanwhile."""
        name, uid = thing["metadata"]["name"], thing["metadata"]["uid"]
        self._plane.call(
            "PATCH", f"{CORE}/{kind}/{name}/status", {"metadata": {"uid": uid}, "status": status}
        )


def _placed(text: str, mounts: dict[str, Path]) -> str:
    for place, folder in mounts.items():
        if text.startswith(place):
            return f"{folder}{text.removeprefix(place)}"
    return text


class Reader:
    """Follows the guide in a folder that looks like a checkout."""

    def __init__(self, plane: ControlPlane, folder: Path, node: Node) -> None:
        self._folder = folder
        self._node = node
        self.sections: dict[str, list[tuple[str, str]]] = {}
        """The kind and text of the blocks that have not run, by heading."""
        for section in PAGE.read_text(encoding="utf-8").split("\n## "):
            if blocks := re.findall(r"^ *```(\w*)\n(.*?)```", section, re.DOTALL | re.MULTILINE):
                self.sections[section.partition("\n")[0]] = blocks
        (folder / "deploy").symlink_to(ROOT / "deploy")
        (folder / "logs").mkdir()
        config = json.loads((plane.directory / "config").read_text())
        config["contexts"][0]["context"]["namespace"] = NAMESPACE
        config["clusters"][0]["cluster"]["certificate-authority"] = str(plane.directory / "ca.crt")
        (folder / "config").write_text(json.dumps(config))
        (folder / "config").chmod(0o600)

    def follow(self, heading: str) -> str:
        """Save the section's files up to its next commands, run those, and return their output."""
        kind, text = self.sections[heading].pop(0)
        if kind == "yaml":
            (self._folder / text.partition("\n")[0].removeprefix("# ")).write_text(text)
            return self.follow(heading)
        assert kind == "sh"
        output = self.shell(text)
        block_until(self._node.has_settled, f"the brokers are ready after {heading!r}")
        return output

    def shell(self, commands: str) -> str:
        environment = {"PATH": PATH, "HOME": str(self._folder), "KUBECONFIG": str(self._folder / "config")}
        output = self._folder / "output"
        with (
            output.open("w") as file,
            subprocess.Popen(
                ["bash", "-e", "-o", "pipefail", "-c", WITHOUT_NODES + commands],
                cwd=self._folder,
                env=environment,
                stdout=file,
                stderr=file,
                start_new_session=True,
            ) as shell,
        ):
            try:
                block_until(lambda: self._node.step() or shell.poll() is not None, commands)
            finally:
                if shell.poll() is None:
                    os.killpg(shell.pid, signal.SIGKILL)
        assert shell.returncode == 0, output.read_text()
        return output.read_text()


def test_the_guide_can_be_followed_from_its_first_block_to_its_last(
    plane: ControlPlane, tmp_path: Path
) -> None:
    restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
    plane.must("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": restricted}})
    as_default = {"storageclass.kubernetes.io/is-default-class": "true"}
    storage = {
        "metadata": {"name": "growing", "annotations": as_default},
        "provisioner": "test",
        "allowVolumeExpansion": True,
    }
    plane.must("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
    with ExitStack() as cleanup:
        node = Node(plane, tmp_path, cleanup)
        reader = Reader(plane, tmp_path, node)

        def images() -> set[str]:
            return {pod["spec"]["containers"][0]["image"] for pod in node.broker_pods()}

        def uids() -> set[str]:
            return {pod["metadata"]["uid"] for pod in node.broker_pods()}

        reader.follow("Install")
        assert images() == {_built_and_pushed(tmp_path / "docker.log")}
        (tmp_path / "admin-token").write_text(node.broker().admin_token)
        status = (tmp_path / "exec.log").read_text().replace("/var/lib/millpond", str(tmp_path))
        assert node.broker().bootstrap in node.run(shlex.split(status))

        reader.shell("helm uninstall millpond --cascade foreground --wait")  # the next block installs anew
        (tmp_path / "cluster.yaml").write_text("topics:\n  orders: {}\n")
        assert "orders" in reader.follow("Topics, queues and rules")

        before = uids()
        reader.follow("Backups")
        assert uids() == before
        assert "restored 1 topic" in reader.follow("Restore")

        reader.follow("Upgrades and drains")
        assert {image.rpartition(":")[2] for image in images()} == {"0.2"}

        reader.follow("Your platform's rules")
        for pod in node.broker_pods():
            assert pod["metadata"]["labels"].items() >= {"team": "payments", "tier": "storage"}.items()
            assert (pod["spec"]["securityContext"]["runAsUser"], pod["spec"]["serviceAccountName"]) == (
                20001,
                "millpond",
            )
        networking = f"/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}"
        plane.must("GET", f"{networking}/ingresses/millpond-gateway")
        plane.must("GET", f"{networking}/networkpolicies/millpond-broker")

        before = uids()
        reader.follow("Changing the cluster")
        claims = [
            each
            for each in node.items("persistentvolumeclaims")
            if each["metadata"]["name"].startswith("data-")
        ]
        assert [each["spec"]["resources"]["requests"]["storage"] for each in claims] == ["50Gi"] * 3
        assert uids() == before

        secret = plane.must("GET", f"{CORE}/secrets/millpond-cluster")["data"]
        reader.follow("Changing the cluster")
        assert plane.must("GET", f"{CORE}/secrets/millpond-cluster")["data"] != secret
        assert not uids() & before

    assert not any(reader.sections.values()), "a block of the guide has not run"


def _built_and_pushed(log: Path) -> str:
    """Hold the commands for Docker against the Dockerfile, and return their image."""
    build, push = (line.split() for line in log.read_text().splitlines())
    options = dict(zip(build[1:-1:2], build[2:-1:2], strict=True))
    argument, _, version = options["--build-arg"].partition("=")
    assert f"\nARG {argument}\n" in (ROOT / options["--file"]).read_text(encoding="utf-8")
    assert version[:1].isdigit()
    assert (build[0], build[-1], push) == ("build", ".", ["push", options["--tag"]])
    return options["--tag"]
