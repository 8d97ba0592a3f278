"""The manual's recipes for Prometheus, jq and Locust, in those programs, with real brokers on loopback."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.support.gateway import running
from tests.support.recipes import ROOT, recipe
from tests.support.waiting import WAIT_SECONDS, block_until


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"needs {program}: make deploy-files")


def ask_prometheus(port: int, path: str) -> dict:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}/api/v1/{path}", timeout=WAIT_SECONDS) as answer:
            return json.load(answer)["data"]
    except OSError:  # it is starting
        return {}


@needs("prometheus")
def test_prometheus_scrapes_the_brokers_and_loads_the_alerts(tmp_path: Path) -> None:
    shutil.copy(ROOT / "deploy/monitoring/alerts.yml", tmp_path)
    with LocalCluster(brokers=3) as cluster:
        settings = recipe("monitoring.md", "scrape_configs") + "global: {scrape_interval: 1s}\n"
        for index in range(3):
            settings = settings.replace(f"b{index + 1}:7072", cluster.http_address(index))
        (tmp_path / "prometheus.yml").write_text(settings)
        (port,) = free_ports(1)
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        command = ["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}"]

        def scraped() -> list[tuple[str, str]]:
            targets = ask_prometheus(port, "targets").get("activeTargets", [])
            return [(target["labels"]["job"], target["health"]) for target in targets]

        with subprocess.Popen(command, cwd=tmp_path) as prometheus:
            try:
                block_until(lambda: scraped() == [("millpond", "up")] * 3)
                assert "MillpondBrokerDown" in json.dumps(ask_prometheus(port, "rules"))
            finally:
                prometheus.kill()


@needs("jq")
def test_jq_picks_the_errors_out_of_a_brokers_log(tmp_path: Path) -> None:
    with LocalCluster() as cluster:
        with cluster.sync_client() as client:
            client.admin.create_topic("orders", partitions=1)
            with client.producer() as producer:
                producer.send("orders", b"kept")
        cluster.stop(0)
        (log,) = cluster.data_dir.glob("broker-1/data/partitions/orders-0-*")
        shutil.rmtree(log)
        cluster.restart(0)
        (tmp_path / "broker.log").write_text(cluster.logs(0))
    script = recipe("monitoring.md", "jq ")
    picked = subprocess.check_output(["bash", "-ec", script], cwd=tmp_path, text=True, timeout=WAIT_SECONDS)
    assert "orders" in picked
    assert picked.count('"level"') == picked.count('"level": "error"')


@needs("locust")
def test_locust_sends_orders_through_the_gateway() -> None:
    with LocalCluster() as cluster, running(cluster.bootstrap) as gateway:
        script = recipe("sizing.md", "locust").replace("localhost:7075", gateway.ready["http"])
        subprocess.run(
            ["bash", "-ec", script.replace("-t 60s", "-t 3s")],
            cwd=ROOT,
            env=os.environ | {"P99_MS": "60000"},  # how quick this machine is does not matter
            timeout=WAIT_SECONDS,
            check=True,
        )
        with cluster.sync_client() as client:
            assert sum(client.admin.list_offsets("load", at="end").values()) > 0
