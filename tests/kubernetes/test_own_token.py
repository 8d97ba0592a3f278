"""The manual's worker that has no stored token."""

from __future__ import annotations

import pytest

from tests.kubernetes.namespace import Namespace, step
from tests.kubernetes.shop import AS_ADMINISTRATOR, Shop
from tests.support.recipes import ROOT, recipe

ONE_BROKER = "--set=broker.replicas=1,broker.voters=1,broker.settleSeconds=1,gateway.enabled=false"
WORKER = "deployment/shop-worker"
CREATE_TOPIC = """
import sys, millpond.sync
try:
    with millpond.sync.connect(token=sys.stdin.read().strip()) as client:
        client.admin.create_topic("tasks.store.trial")
except millpond.errors.MillpondError as error:
    print(type(error).__name__, end="")
"""


@pytest.mark.timeout(1800)
def test_a_worker_needs_only_the_token_of_its_service_account(namespace: Namespace) -> None:
    shop = Shop(namespace)

    def refusal_of(account: str, audience: str) -> str:
        token = namespace.run(f"kubectl create token {account} --audience {audience}")
        return shop.python("-c", CREATE_TOPIC, stdin=token, pod=WORKER)

    with step(namespace, "Build the images, and install"):
        shop.build_images("0.2")
        shop.use_chart_of(ROOT)
        shop.install("0.2", ONE_BROKER)
        shop.deploy_worker("0.2")  # its Secret is never made

    with step(namespace, "Trust Kubernetes, and run the README's task"):
        (namespace.folder / "own-token.yaml").write_text(recipe("workers.md", "# own-token.yaml"))
        commands = recipe("workers.md", "security.issuers").replace("tasks.shop.", "tasks.store.")
        namespace.run("cp certs/ca.crt .")
        namespace.run(AS_ADMINISTRATOR + commands.replace(":default:", f":{namespace.name}:"))
        namespace.wait_for_rollouts()
        shop.run_task_of_readme(WORKER)

    with step(namespace, "Refuse another account and another audience"):
        assert refusal_of("default", "millpond") == "Forbidden"
        assert refusal_of("shop", "vault") == "Unauthenticated"
        assert refusal_of("shop", "millpond") == ""
