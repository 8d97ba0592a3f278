"""The mirror runs as its unit under a real systemd, as the page "A standby cluster" says."""

from __future__ import annotations

import pytest

from tests.machines.containers import IMAGE
from tests.machines.site import EXPOSURE_MAX, exposure, is_active, site_of, wait_for_successor
from tests.support.recipes import recipe
from tests.support.waiting import block_until

pytestmark = [
    pytest.mark.skipif(not IMAGE.exists(), reason="needs a machine's image and root: make systemd"),
    pytest.mark.timeout(1800),
]

MIRROR = "millpond-mirror"
IN_WEST = ". west/admin/env\n"


def test_the_mirror_outlasts_a_kill_a_reboot_and_an_upgrade_and_stays_off_after_a_drain() -> None:
    with site_of("", spares=["west"]) as site:
        admin, host = site.admin, site.hosts[0]
        site.wait_until_healthy()
        admin.run(f"""
            ln -s cluster east
            millpond init west --directory west
            scp -r west/west west: && ssh west 'sudo sh west/install.sh'
            {IN_WEST}millpond cluster wait --brokers 1 --up-to 180""")
        site.follow("millpond topic create orders")
        sent = []

        def send_and_see_it_copied(word: str) -> None:
            site.follow(f"echo {word} | millpond produce orders")
            sent.append(word)
            reading = f"{IN_WEST}millpond consume orders --no-follow | grep -x {word}"
            block_until(lambda: admin.succeeds(reading), f"the standby has {word}", seconds=90)

        admin.run(recipe("standby.md", "token create mirror"))
        admin.run("scp -r mirror b1:")
        host.run(f"sudo sh -ec '{recipe('standby.md', 'systemctl enable')}'")
        send_and_see_it_copied("started")
        assert exposure(host, MIRROR) < EXPOSURE_MAX

        pid = host.shows(MIRROR, "MainPID")
        host.run(f"sudo kill -KILL {pid}")
        wait_for_successor(host, MIRROR, pid)
        send_and_see_it_copied("killed")

        host.reboot()
        site.wait_until_healthy()
        send_and_see_it_copied("rebooted")

        pid = host.shows(MIRROR, "MainPID")
        admin.run("scp -r cluster/b1 b1: && ssh b1 'sudo sh b1/install.sh --restart'")
        wait_for_successor(host, MIRROR, pid)
        site.wait_until_healthy()
        send_and_see_it_copied("upgraded")

        admin.run(recipe("failover.md", "--from-token-file east"))
        block_until(lambda: not is_active(host, MIRROR))
        assert (host.shows(MIRROR, "ExecMainStatus"), host.shows(MIRROR, "ActiveState")) == ("4", "failed")
        assert sorted(admin.run(f"{IN_WEST}millpond consume orders --no-follow").split()) == sorted(sent)
