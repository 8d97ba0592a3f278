"""A namespace of the test's own, and a shell whose kubectl and helm work in it."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.waiting import block_until

SECONDS_MAX: Final = 400
"""For a command, or for a rollout."""


class Namespace:
    """Runs commands in `folder`, which has the only kubeconfig that they see."""

    def __init__(self, folder: Path) -> None:
        self.name = f"millpond-test-{secrets.token_hex(4)}"
        self.folder = folder
        # HELM_NAMESPACE, HELM_KUBEAPISERVER and the like would win over the kubeconfig.
        elsewhere = ("HELM_KUBE", "HELM_NAMESPACE", "KUBERNETES_", "MILLPOND_")
        self._environment = {name: it for name, it in os.environ.items() if not name.startswith(elsewhere)}
        self._environment["KUBECONFIG"] = str(folder / "kubeconfig")
        self._environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    def run(self, script: str, stdin: str = "", *, seconds: float = SECONDS_MAX) -> str:
        """Return the standard output of a script. Fail if one of its commands does."""
        with subprocess.Popen(
            ["bash", "-e", "-o", "pipefail", "-c", script],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as shell:
            try:
                output, errors = shell.communicate(stdin, seconds)
            finally:
                if shell.poll() is None:
                    os.killpg(shell.pid, signal.SIGKILL)
        assert shell.returncode == 0, f"{script}\n{output}{errors}"
        return output

    def apply(self, thing: Any) -> None:
        self.run("kubectl apply --filename -", json.dumps(thing))

    def pods(self, selector: str) -> list[Any]:
        return list(json.loads(self.run(f"kubectl get pods --selector '{selector}' --output json"))["items"])

    def wait_for_rollouts(self) -> None:
        """Wait until all servers and workers are ready and up to date, and the pods before them are gone."""

        def has_settled() -> bool:
            sets = json.loads(self.run("sleep 1; kubectl get statefulsets,deployments --output json"))[
                "items"
            ]
            if not all(map(_is_rolled_out, sets)):
                return False
            pods = self.pods("!job-name,app!=load")
            return len(pods) == sum(each["spec"]["replicas"] for each in sets) and all(map(_is_ready, pods))

        block_until(has_settled, "all pods are ready", seconds=SECONDS_MAX)

    def describe(self) -> str:
        """Return what explains a failure."""
        return self.run("""
            kubectl get pods --output wide
            kubectl get events --field-selector type=Warning | tail -n 20
            kubectl get pods --output name | xargs -n 1 kubectl logs --prefix --tail 20 || true
        """)


def _is_rolled_out(pod_set: Any) -> bool:
    status = pod_set["status"]
    is_seen = status.get("observedGeneration") == pod_set["metadata"]["generation"]
    return bool(is_seen and status.get("updatedReplicas") == pod_set["spec"]["replicas"])


def _is_ready(pod: Any) -> bool:
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


@contextmanager
def step(namespace: Namespace, title: str) -> Iterator[None]:
    print(title)
    began = time.monotonic()
    try:
        yield
    except Exception:  # any failure is explained, and raised again
        print(namespace.describe())
        raise
    print(f"  {time.monotonic() - began:.0f} s")


@contextmanager
def own_namespace(config: Path, folder: Path) -> Iterator[Namespace]:
    """Make a namespace that enforces the "restricted" standard. In the end, delete it."""
    namespace = Namespace(folder)
    copy = folder / "kubeconfig"
    copy.touch(0o600)
    try:
        command = ["kubectl", "--kubeconfig", str(config), "config", "view", "--minify", "--flatten"]
        copy.write_bytes(subprocess.check_output(command, timeout=SECONDS_MAX))
        namespace.run(f"kubectl config set-context --current --namespace {namespace.name}")
        metadata = {"name": namespace.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        manifest = {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
        namespace.run("kubectl create --filename -", json.dumps(manifest))
        try:
            yield namespace
        finally:
            namespace.run(f"""
                kubectl delete statefulsets,deployments,cronjobs,jobs --all
                kubectl delete pods --all --grace-period 1 --wait=false
                kubectl delete namespace {namespace.name}
            """)
    finally:
        copy.unlink()
