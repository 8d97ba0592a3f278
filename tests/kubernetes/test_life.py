"""The life of one installation. Each step needs the one before, and a start takes long, so it is one test."""

from __future__ import annotations

import pytest

from tests.kubernetes.ledger import Ledger
from tests.kubernetes.namespace import Namespace, step
from tests.kubernetes.shop import Shop
from tests.support.recipes import ROOT, recipe

GATEWAYS = ("--set=mqtt.enabled=true", "--set=kafka.enabled=true")
BACKUPS = ("--set=backup.enabled=true", "--set=backup.existingClaim=millpond-backups")


@pytest.mark.timeout(2400)
def test_nothing_acknowledged_is_lost_in_an_upgrade_a_rollout_an_outage_and_a_restore(
    namespace: Namespace,
) -> None:
    shop, ledger = Shop(namespace), Ledger(namespace)

    with step(namespace, "Build the images"):
        shop.build_images("0.1", "0.2")

    with step(namespace, "Install the last release, and run the README's task"):
        shop.use_chart_of(namespace.folder / "released")
        shop.install("0.1", *GATEWAYS)
        shop.admit_app()
        shop.deploy_worker("0.1")
        shop.start_client()
        namespace.wait_for_rollouts()
        shop.run_task_of_readme()
        ledger.start_load()

    with step(namespace, "Upgrade under load"):
        shop.use_chart_of(ROOT)
        namespace.run(recipe("kubernetes.md", "image.tag=0.2"))
        shop.deploy_worker("0.2")
        namespace.wait_for_rollouts()
        assert {pod["spec"]["containers"][0]["image"][-4:] for pod in namespace.pods("app!=load")} == {":0.2"}
        # The pods that stop here are the release's, and do not wait for their Service to drop them.
        assert not [it for it in ledger.close_period() if it.startswith(("records by SDK", "jobs"))]

    with step(namespace, "Roll all pods under load"):
        namespace.run("kubectl rollout restart statefulsets,deployments")
        namespace.wait_for_rollouts()
        failures_in_rollout = ledger.close_period()

    with step(namespace, "Delete all pods under load"):
        namespace.run("kubectl delete pods --selector 'app!=load' --grace-period 1")
        namespace.wait_for_rollouts()
        ledger.close_period()
        ledger.stop_load()
        ledger.check()

    with step(namespace, "Back up"):
        waiting = shop.python("-c", "from store import checkout; print(checkout.enqueue([5, 6]).id, end='')")
        (namespace.folder / "backups.yaml").write_text(recipe("kubernetes.md", "# backups.yaml"))
        namespace.run(recipe("kubernetes.md", "job first-backup"))

    with step(namespace, "Lose the cluster with its volumes and secrets, and install anew"):
        namespace.run("""
            kubectl delete deployment/shop-worker job/first-backup
            helm uninstall millpond
            kubectl delete pods --selector 'app!=load' --grace-period 1
            kubectl delete pvc/data-millpond-{1,2,3} secret/millpond-{cluster,admin,tls}
        """)
        shop.install("0.2", *BACKUPS)

    with step(namespace, "Restore"):
        namespace.run(recipe("kubernetes.md", "job restore"))
        shop.deploy_worker("0.2")
        namespace.wait_for_rollouts()
        warnings = shop.warnings()
        print("  warnings since the installation:", *warnings or ["none"])
        ledger.check()
        approve = f"job = app.job({waiting!r}); job.signal('approved', 'Bo'); print(job.result(timeout=60))"
        assert shop.python("-c", f"from store import app; {approve}") == "paid 11, approved by Bo\n"
        shop.run_task_of_readme()

    assert not failures_in_rollout
    assert not warnings
