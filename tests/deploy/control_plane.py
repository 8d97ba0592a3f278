"""Kubernetes' own API server and controllers on loopback, without nodes."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from millpond._local.certificates import Authority
from millpond._local.ports import free_ports
from tests.support.waiting import block_until

CHART = Path(__file__).parents[2] / "deploy" / "helm" / "millpond"
PROGRAMS = ("helm", "etcd", "kube-apiserver", "kube-controller-manager", "kubectl")


class ControlPlane:
    """The API, as an administrator. `directory` has `ca.crt`, and the logs of the programs."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.port = port
        self.token = secrets.token_hex()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.load_verify_locations(directory / "ca.crt")

    def call(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Return the status and the answer."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        with closing(
            http.client.HTTPSConnection("127.0.0.1", self.port, timeout=30, context=self._context)
        ) as api:
            api.request(method, path, body and json.dumps(body), headers)
            answer = api.getresponse()
            return answer.status, json.load(answer)

    def must(self, method: str, path: str, body: Any = None) -> Any:
        """Return the answer, which is no error."""
        status, answer = self.call(method, path, body)
        assert status < 300, answer
        return answer

    def helm(
        self, namespace: str, *values: str, chart: Path = CHART, options: Sequence[str] = ()
    ) -> subprocess.CompletedProcess[str]:
        """Install the release `millpond`, or upgrade it."""
        command = [
            "helm",
            "upgrade",
            "--install",
            "millpond",
            chart,
            "--create-namespace",
            "--namespace",
            namespace,
        ]
        command += [
            "--kubeconfig",
            self.directory / "config",
            "--set",
            ",".join(("clusterSecret=s", "security.required=false", *values)),
            *options,
        ]
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        return subprocess.run(
            command, capture_output=True, text=True, env=environment, check=False, timeout=120
        )

    def is_up(self) -> bool:
        """Whether the API serves."""
        with suppress(OSError):
            return self.call("GET", "/api/v1/namespaces/default")[0] == 200
        return False


@contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run it until the block ends. Nothing in it runs pods: a test stands in for the nodes."""
    issued = Authority(directory).broker(["api"])
    store_port, peer_port, port = free_ports(3)
    store, peer, server = (
        f"http://127.0.0.1:{store_port}",
        f"http://127.0.0.1:{peer_port}",
        f"https://127.0.0.1:{port}",
    )
    plane = ControlPlane(directory, port)
    (directory / "tokens").write_text(f"{plane.token},admin,1,system:masters\n")
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": server, "certificate-authority": "ca.crt"}}],
        "users": [{"name": "u", "user": {"token": plane.token}}],
    }
    (directory / "config").write_text(json.dumps(config))
    with ExitStack() as cleanup:

        def start(line: str) -> None:
            log = cleanup.enter_context((directory / f"{line.split(maxsplit=1)[0]}.log").open("w"))
            process = subprocess.Popen(
                line.split(), cwd=directory, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]}
            )
            cleanup.enter_context(process)
            cleanup.callback(process.kill)

        start(
            f"etcd --unsafe-no-fsync --listen-client-urls={store} --advertise-client-urls={store}"
            f" --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
            f" --initial-cluster=default={peer}"
        )
        certificate, key = issued.certificate.name, issued.key.name
        start(
            f"kube-apiserver --etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1"
            f" --secure-port={port} --tls-cert-file={certificate} --tls-private-key-file={key}"
            f" --service-account-key-file={certificate} --service-account-signing-key-file={key}"
            f" --service-account-issuer={server} --token-auth-file=tokens --authorization-mode=RBAC"
            " --service-cluster-ip-range=10.0.0.0/24 --endpoint-reconciler-type=none"
        )
        block_until(plane.is_up, f"the API starts; its log is in {directory}")
        start(
            "kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0"
            " --controllers=statefulset,disruption,serviceaccount,garbagecollector,job"
        )
        yield plane
