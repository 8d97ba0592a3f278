"""The manual's installation: the chart with TLS and tokens, and a worker that runs the README's task."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from pathlib import Path
from typing import Any, Final

import yaml

from tests.kubernetes.namespace import Namespace
from tests.support.history import RELEASED, extract
from tests.support.recipes import ROOT, blocks_of, recipe

README: Final = [block.text for block in blocks_of(ROOT / "README.md")]
SMALL: Final = {"resources": {"requests": {"cpu": "50m"}}}
VALUES: Final = {
    "image": {"repository": "registry.example.com/millpond", "pullPolicy": "Never"},
    "tls": {"secretName": "millpond-tls"},
    "broker": {"antiAffinity": "none", **SMALL},
    "gateway": SMALL,
    "mqtt": SMALL,
    "kafka": {"replicas": 1, **SMALL},
    "backup": {"schedule": "0 3 29 2 *"},  # no backup begins by itself
}
"""Beside the manual's own values. They fit one node of two cores."""
BUILD_SECONDS_MAX: Final = 1200
AS_ADMINISTRATOR: Final = """
    millpond() {
        kubectl exec millpond-1 -- env MILLPOND_TOKEN_FILE=/var/lib/millpond/admin-token millpond "$@"
    }
"""


class Shop:
    """Follows the manual. Version 0.1 of the images is the last release, and 0.2 this checkout."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._folder = namespace.folder
        self._run = namespace.run

    def build_images(self, *tags: str) -> None:
        """Build millpond's image and the shop's in these versions, and give them to the nodes."""
        extract(RELEASED[-1], self._folder / "released")
        code = self._folder / "shop"
        code.mkdir()
        (code / "store.py").write_text(next(it for it in README if it.startswith("# store.py")))
        shutil.copy(Path(__file__).with_name("load.py"), code)
        network = os.environ.get("MILLPOND_BUILD_NETWORK", "default")
        images = []
        for tag in tags:
            source = {"0.1": self._folder / "released", "0.2": ROOT}[tag]
            base, shop = f"registry.example.com/millpond:{tag}", f"registry.example.com/shop:{tag}"
            # As with most images, its user is root.
            (code / "Dockerfile").write_text(f"FROM {base}\nUSER root\nWORKDIR /shop\nCOPY *.py ./\n")
            script = f"""
                docker build --tag {base} --network {network} --build-arg MILLPOND_BUILD_VERSION={tag}.0 \\
                    --file {shlex.quote(f"{source}/deploy/docker/Dockerfile")} {shlex.quote(str(source))}
                docker build --tag {shop} shop
            """
            self._run(script, seconds=BUILD_SECONDS_MAX)
            images += base, shop
        self._run(f"""
            trap 'rm -f images.tar' EXIT
            docker save --output images.tar {" ".join(images)}
            {os.environ["TEST_LOAD_IMAGES"]} "$PWD/images.tar"
        """)

    def use_chart_of(self, checkout: Path) -> None:
        (self._folder / "deploy").unlink(missing_ok=True)
        (self._folder / "deploy").symlink_to(checkout / "deploy")

    def install(self, tag: str, *options: str) -> None:
        """Make new secrets, and install the chart."""
        (self._folder / "cluster.yaml").write_text("topics:\n  orders: {partitions: 3}\n")
        (self._folder / "values.json").write_text(json.dumps(VALUES))
        domain = f"{self._namespace.name}.svc.cluster.local"
        self._run(f"""
            millpond cert --broker 'millpond,millpond-gateway,millpond.{domain},*.millpond-brokers.{domain}'
            kubectl create secret generic millpond-tls --from-file certs/ca.crt \\
                --from-file tls.crt=certs/millpond.crt --from-file tls.key=certs/millpond.key
        """)
        first_steps = recipe("kubernetes.md", "docker push").splitlines()
        self._run(next(line for line in first_steps if "create secret" in line))
        more = shlex.join(["--values=values.json", f"--set-string=image.tag={tag}", *options])
        self._run(recipe("kubernetes.md", "millpond-admin").replace("cluster.yaml", f"cluster.yaml {more}"))

    def admit_app(self) -> None:
        """Give the app its token and its rights, in the Secret that the worker mounts."""
        self._run(f"""
            {AS_ADMINISTRATOR}
            {recipe("workers.md", "token create shop").replace("tasks.shop.", "tasks.store.")}
            millpond acl add shop administer topic:orders
            kubectl create secret generic shop-millpond --from-file token=shop.token --from-file certs/ca.crt
        """)

    def deploy_worker(self, tag: str) -> None:
        self._namespace.apply(_worker(tag))

    def start_client(self) -> None:
        """Start a pod like the worker's, for `python`. It keeps the released SDK."""
        spec = _worker("0.1")["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        del container["readinessProbe"]
        container["command"] = ["sleep", "infinity"]
        metadata = {"name": "load", "labels": {"app": "load"}}
        self._namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        self._run("kubectl wait pod/load --for condition=Ready --timeout 2m")

    def python(self, *arguments: str, stdin: str = "", pod: str = "load") -> str:
        return self._run(f"kubectl exec --stdin {pod} -- python {shlex.join(arguments)}", stdin)

    def run_task_of_readme(self, pod: str = "load") -> None:
        index = next(index for index, it in enumerate(README) if it.startswith("from store import"))
        assert self.python("-c", README[index], pod=pod) == README[index + 1]

    def warnings(self) -> list[str]:
        """Return the warnings and errors that servers and workers have logged, and their restarts."""
        found = []
        for pod in self._namespace.pods("!job-name,app!=load"):
            name = pod["metadata"]["name"]
            lines = self._run(f"kubectl logs {name}").splitlines()
            found += [f"{name}: {it}" for it in lines if _is_warning(it)]
            if pod["status"]["containerStatuses"][0]["restartCount"]:
                found.append(f"{name} has restarted")
        return found


def _is_warning(line: str) -> bool:
    """Brokers log JSON. A gateway's warnings begin with `millpond:`."""
    if line.startswith('{"ts"'):
        return json.loads(line)["level"] not in ("debug", "info")
    return bool(re.search(r"(?i)^millpond:|warn|error|traceback", line))


def _worker(tag: str) -> Any:
    deployment = yaml.safe_load(recipe("workers.md", "kind: Deployment").replace("shop:app", "store:app"))
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    container |= {"image": f"registry.example.com/shop:{tag}", "imagePullPolicy": "Never"}
    container["resources"]["requests"]["cpu"] = "50m"
    return deployment
