"""A rolling upgrade under load, with an account of every record: `make upgrade FROM=commit`.

Three brokers of the last release get today's code one by one while the feature level is held, and all go
back, one after a SIGKILL. Then they are upgraded again, and the level rises.

Clients of both versions write and read meanwhile, and share a consumer group and a work queue. The run is
clean if everything that was acknowledged is there once, in order, and has reached whom it should.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

import millpond
from millpond.gateways import view_of
from millpond.wire.feature_levels import FEATURE_LEVEL
from tests.support.cluster import healed
from tests.support.history import EARLIER_VERSION, RELEASED, ROOT, NoHistory, extract_source
from tests.support.results import print_result
from tests.support.waiting import until
from tests.upgrade.account import Account
from tests.upgrade.client import PARTITIONS
from tests.upgrade.clients import ROLES, Clients
from tests.upgrade.cluster import UpgradedCluster


async def upgrade(code: Path) -> Account:
    """Do it all."""
    began = time.monotonic()

    def say(what: str) -> None:
        print(f"{time.monotonic() - began:6.1f} s  {what}", flush=True)

    account = Account()
    async with UpgradedCluster(code) as cluster, cluster.client(timeout=60.0) as client:
        for topic in ("records", "jobs"):
            await client.admin.create_topic(topic, partitions=PARTITIONS)
        clients = Clients(account, cluster.bootstrap)
        try:
            await clients.start("the old client", code, *ROLES)
            await clients.start("the new client", ROOT, *ROLES)
            await clients.progress()
            say("three brokers are of the old version, and clients of both are at work")

            async def step(broker: int, *, back: bool = False) -> None:
                await (cluster.go_back if back else cluster.upgrade)(broker)
                await healed(client, elect=False)
                await clients.progress()
                shown = {each.id: each.version for each in await client.admin.brokers()}[broker + 1]
                if shown != (EARLIER_VERSION if back else millpond.__version__):
                    account.wrong.append(f"broker {broker + 1} is listed with version {shown}")
                say(f"broker {broker + 1} {'went back' if back else 'was upgraded'}, and all went on")

            cluster.hold = view_of(client).feature_level
            for broker in range(3):
                await step(broker)
            status = await client.admin.status()
            held = f"feature level {status.feature_level} is held by {status.feature_level_held_by}"
            say(held)
            if (status.feature_level, status.feature_level_held_by) != (cluster.hold, (1, 2, 3)):
                account.wrong.append(held)
            cluster.kill(0)
            for broker in range(3):
                await step(broker, back=True)
            cluster.hold = None
            for broker in range(3):
                await step(broker)
            await until(lambda: view_of(client).feature_level == FEATURE_LEVEL)
            say("the cluster has the feature level of the new version")
            await clients.progress()
            await clients.written()
            await clients.arrived({"the old client", "the new client"})
            await account.audit(client)
            say("everything was compared")
        finally:
            await clients.end()
    return account


def main() -> int:
    """0: clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade", description=__doc__)
    parser.add_argument("--commit", default=RELEASED[-1], help="of the earlier version; the last release")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        try:
            extract_source(options.commit, Path(directory))
        except NoHistory as missing:
            if options.commit not in RELEASED:
                parser.error(str(missing))
            print_result(f"upgrade FROM={options.commit} SKIPPED: it {missing}")
            return 0
        account = asyncio.run(upgrade(Path(directory)))
    print("\n".join(("", *account.lines())))
    for each in account.wrong:
        print("WRONG:", each)
    outcome = f"FAILED ({len(account.wrong)})" if account.wrong else "clean"
    told = (
        f"upgrade FROM={options.commit} {outcome}: {len(account.sent['records'])} records and"
        f" {len(account.sent['jobs'])} jobs acknowledged, {account.longest_wait_s:.2f} s at most for one"
    )
    print_result(told)
    return int(bool(account.wrong))


if __name__ == "__main__":
    sys.exit(main())
