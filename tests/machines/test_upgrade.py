"""Machines that the last release's `millpond init` has set up are upgraded as the manual says."""

from __future__ import annotations

import subprocess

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
from tests.support.history import RELEASED
from tests.support.recipes import ROOT, recipe
from tests.support.waiting import block_until

pytestmark = [
    pytest.mark.skipif(not IMAGE.exists(), reason="needs a machine's image and root: make systemd"),
    pytest.mark.timeout(1800),
]


def try_a_damaged_wheel_and_the_new_units_alone(site: Site) -> None:
    """The released version goes on serving after each."""
    host = site.hosts[0]
    site.follow(f"millpond init --upgrade && scp -r cluster/{host.name} {host.name}:")
    pid = host.shows(BROKER, "MainPID")
    host.run("echo damaged > /tmp/millpond-9-py3-none-any.whl")
    assert not host.succeeds(f"sudo sh {host.name}/install.sh --restart /tmp/millpond-*.whl")
    wait_for_successor(host, BROKER, pid)
    site.wait_until_healthy()
    host.run(f"sudo sh {host.name}/install.sh --restart")
    site.wait_until_healthy()
    assert is_active(host)


def test_machines_of_the_last_release_are_upgraded_while_clients_write() -> None:
    if subprocess.run(["git", "cat-file", "-e", RELEASED[-1]], cwd=ROOT, check=False).returncode:
        print("NOT TESTED: an upgrade under systemd, since this clone lacks the history")
        pytest.skip("this clone lacks the history")
    with site_of(RELEASED[-1]) as site:
        block_until(lambda: site.admin.succeeds(". cluster/admin/env; millpond topic create old"))
        site.follow("echo before | millpond produce old")
        (old,) = {broker["version"] for broker in site.brokers()}
        site.hosts[0].run("echo '# edited' | sudo tee -a /etc/millpond/broker.toml")
        gateways = [host.shows(GATEWAY, "MainPID") for host in site.hosts]

        site.check_out("", "new")
        site.admin.run("cd new\n" + recipe("upgrades.md", "pip wheel") + "mv *.whl ..")
        with site.writing():
            try_a_damaged_wheel_and_the_new_units_alone(site)
            site.admin.run(recipe("upgrades.md", "--restart millpond-"))

        (new,) = {broker["version"] for broker in site.brokers()}
        print(f"from {old} to {new}")
        assert new != old
        assert new in site.admin.run("millpond --version")
        assert site.follow("millpond consume old --no-follow") == "before\n"
        assert (site.hosts[0].root / "etc/millpond/broker.toml").read_text().endswith("# edited\n")
        for host, gateway in zip(site.hosts, gateways, strict=True):
            wait_for_successor(host, GATEWAY, gateway)
            assert (host.shows(BROKER, "Type"), is_active(host)) == ("notify", True)
            assert exposure(host, BROKER) < EXPOSURE_MAX
            script = ROOT / "broker/src/millpond_gateway/http/static/main.js"
            assert fetch(site, host, "/static/main.js") == script.read_text()
        site.admin.run("millpond init --renew --install")
