"""Three machines of `millpond init` boot a real systemd, and their administrator follows the manual.

The tests share the machines, and each leaves the cluster healthy.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest

from tests.machines.containers import IMAGE
from tests.machines.site import (
    BROKER,
    EXPOSURE_MAX,
    GATEWAY,
    Site,
    exposure,
    fetch,
    is_active,
    site_of,
    wait_for_successor,
)
from tests.support.recipes import recipe
from tests.support.waiting import block_until

pytestmark = [
    pytest.mark.skipif(not IMAGE.exists(), reason="needs a machine's image and root: make systemd"),
    pytest.mark.timeout(1800),
]

HOLD_PORT = """\
import socket, time
with socket.create_server(("", {port})):
    time.sleep(300)
"""
SHOP = """\
import time
from millpond.tasks import App, current

app = App("shop")

@app.task(run_in="process", retries=0)
def export() -> int:
    current().progress(1)
    time.sleep(8)
    return current().attempt
"""
STOP_DURING_A_JOB = """\
import subprocess, time
import shop

job, deadline = shop.export.enqueue(), time.monotonic() + 120
while job.info().progress is None and time.monotonic() < deadline:
    time.sleep(0.1)
subprocess.run(["sudo", "systemctl", "stop", "shop-worker"], check=True)
print(job.info().state, job.result(timeout=30))
"""


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with site_of("") as made:
        status = made.admin.run(recipe("deploying.md", "cluster wait --brokers 3\n"))
        assert re.search(r"healthy: +yes", status)
        yield made


def test_the_units_report_that_they_are_ready_and_are_little_exposed(site: Site) -> None:
    for host in site.hosts:
        block_until(lambda host=host: host.succeeds(f"systemctl is-active {BROKER}"))
        block_until(lambda host=host: host.succeeds(f"systemctl is-active {GATEWAY}"))
        assert "/static/main.js" in fetch(site, host, "/")
    assert exposure(site.hosts[0], BROKER) < EXPOSURE_MAX
    assert exposure(site.hosts[0], GATEWAY) < EXPOSURE_MAX


def test_a_broker_and_its_children_need_no_call_that_the_sandbox_forbids(site: Site) -> None:
    """The unit only refuses such a call, which the broker might hide. Here it would be killed."""
    drop_in = f"/run/systemd/system/{BROKER}.service.d"
    for host in site.hosts:
        host.run(f"""
            sudo mkdir -p {drop_in}
            printf '[Service]\\nSystemCallErrorNumber=\\n' | sudo tee {drop_in}/strict.conf
            sudo systemctl daemon-reload""")
    with site.writing():
        site.follow(recipe("upgrades.md", "systemctl restart"))
    site.wait_until_healthy()
    site.follow("""
        echo '{"type": "object"}' > order.json
        millpond schema register orders-value order.json
        millpond bench load --seconds 2 --rate 100 --size 100000 --p99-ms 60000""")
    for host in site.hosts:
        assert host.shows(BROKER, "NRestarts") == "0"
        host.run(f"sudo rm -r {drop_in} && sudo systemctl daemon-reload")


def test_a_machine_reboots_while_clients_write(site: Site) -> None:
    with site.writing():
        site.hosts[0].reboot()
        site.wait_until_healthy()
    block_until(lambda: is_active(site.hosts[0]) and is_active(site.hosts[0], GATEWAY))


def test_after_a_power_cut_a_lone_broker_waits_and_its_console_is_there(site: Site) -> None:
    site.follow("millpond topic create kept && echo before | millpond produce kept")
    for host in site.hosts:
        host.cut_power()
    first, *others = site.hosts
    first.boot()
    block_until(lambda: is_active(first, GATEWAY))
    assert "/static/main.js" in fetch(site, first, "/")
    assert first.shows(BROKER, "ActiveState") == "activating"
    for host in others:
        host.boot()
    site.wait_until_healthy()
    block_until(lambda: is_active(first))
    assert site.follow("millpond consume kept --no-follow") == "before\n"


@pytest.mark.parametrize(("unit", "port"), [(BROKER, 7070), (BROKER, 7072), (GATEWAY, 7075)])
def test_a_service_starts_once_its_port_is_free(site: Site, unit: str, port: int) -> None:
    host = site.hosts[1]
    host.run(f"sudo systemctl stop {unit}")
    holder = host.run(f"python3 -c '{HOLD_PORT.format(port=port)}' & echo $!").strip()
    block_until(lambda: host.succeeds(f": </dev/tcp/127.0.0.1/{port}"))
    host.run(f"sudo systemctl start --no-block {unit}")
    block_until(lambda: int(host.shows(unit, "NRestarts")) >= 2)
    assert not is_active(host, unit)
    host.run(f"kill {holder}")
    block_until(lambda: is_active(host, unit))
    site.wait_until_healthy()


def test_a_broker_comes_back_after_each_signal(site: Site) -> None:
    """Of these, `Restart=on-failure` would take the first three for a clean end."""
    host = site.hosts[2]
    with site.writing():
        for name in ("TERM", "HUP", "INT", "USR1", "KILL"):
            pid = host.shows(BROKER, "MainPID")
            host.run(f"sudo kill -{name} {pid}")
            wait_for_successor(host, BROKER, pid)
        site.wait_until_healthy()


def test_a_broker_that_hangs_is_replaced_and_the_others_are_not(site: Site) -> None:
    hanging, *others = site.hosts
    pids = [host.shows(BROKER, "MainPID") for host in site.hosts]
    hanging.run(f"sudo kill -STOP {pids[0]}")
    wait_for_successor(hanging, BROKER, pids[0], seconds=180)
    site.wait_until_healthy()
    assert [host.shows(BROKER, "MainPID") for host in others] == pids[1:]


def test_the_line_of_a_crontab_renews_all_certificates(site: Site) -> None:
    before = [(host.root / "etc/millpond/broker.crt").read_text() for host in site.hosts]
    command = recipe("certificates.md", "--renew --install").split(maxsplit=5)[5]
    site.admin.run(f"cd /; env -i HOME=$HOME PATH=/usr/bin:/bin {command}")
    for host, old in zip(site.hosts, before, strict=True):
        assert (host.root / "etc/millpond/broker.crt").read_text() != old


def test_a_port_that_ssh_forwards_leads_to_the_cluster(site: Site) -> None:
    site.follow("millpond topic create forwarded")
    assert "forwarded" in site.follow(recipe("proxies.md", "ssh -f"))


def test_the_unit_of_a_worker_lets_its_job_end_when_it_is_stopped(site: Site) -> None:
    admin, home = site.admin, site.admin.root / "home/ops"
    (home / "shop.py").write_text(SHOP)
    (home / "shop-worker.service").write_text(recipe("workers.md", "[Unit]"))
    site.follow(recipe("workers.md", "token create shop"))
    admin.run("""
        sudo install -D -m 644 shop.py /opt/shop/shop.py
        sudo ln -s /opt/millpond /opt/shop/.venv
        sudo install -D -m 644 cluster/admin/ca.crt /etc/shop/ca.crt
        sudo install -m 600 shop.token /etc/shop/shop.token
        sudo install -m 644 shop-worker.service /etc/systemd/system
        sudo systemctl enable --now shop-worker""")
    assert site.follow(f"/opt/millpond/bin/python -c '{STOP_DURING_A_JOB}'") == "done 1\n"
    assert admin.shows("shop-worker", "Result") == "success"


def test_the_machines_get_further_brokers_and_keep_their_data(site: Site) -> None:
    script = recipe("sizing.md", "--upgrade --brokers-per-machine")
    with site.writing():
        site.follow(script.replace("machine 10", "machine 2").replace("brokers 30", "brokers 6"))
    racks = {broker["id"]: broker["rack"] for broker in site.brokers()}
    assert racks == {first + step: f"machine-{first}" for first in (1, 2, 3) for step in (0, 1000)}
    listed = site.follow("millpond topic list -o json")
    names = [json.loads(line)["name"] for line in listed.splitlines()]
    topics = [json.loads(site.follow(f"millpond topic describe {name} -o json")) for name in names]
    placed = [partition["replicas"] for topic in topics for partition in topic["partitions"]]
    assert {broker for replicas in placed for broker in replicas} == racks.keys()
    assert all(len({racks[broker] for broker in replicas}) == 3 for replicas in placed)

    assert exposure(site.hosts[0], f"{BROKER}@1001") < EXPOSURE_MAX
    with site.writing():
        site.hosts[0].reboot()
        site.follow("millpond cluster wait --brokers 6 --up-to 180")
