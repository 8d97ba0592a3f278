"""The previous release's clients work with today's brokers, and its programs with today's SDK."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import WORKER, blocks, run
from tests.support.history import RELEASED, extract, extract_source
from tests.upgrade.account import Account
from tests.upgrade.client import PARTITIONS
from tests.upgrade.clients import ROLES, Clients

RELEASE = RELEASED[-1]


async def test_a_released_client_writes_reads_and_works(tmp_path: Path) -> None:
    extract_source(RELEASE, tmp_path)
    account = Account()
    async with LocalCluster() as cluster, cluster.client() as client:
        for topic in ("records", "jobs"):
            await client.admin.create_topic(topic, partitions=PARTITIONS)
        clients = Clients(account, cluster.bootstrap)
        try:
            await clients.start(RELEASE, tmp_path, *ROLES)
            await clients.progress()
            await clients.written()
            await clients.arrived({RELEASE})
            await account.audit(client)
        finally:
            await clients.end()
    assert account.wrong == []


def test_the_programs_of_a_released_readme_run(tmp_path: Path) -> None:
    extract(RELEASE, tmp_path, "README.md")
    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    printed = ""
    with LocalCluster() as cluster, ExitStack() as workers:
        for language, code, shown in blocks(readme, "python"):
            program = code.replace("localhost:7070", cluster.bootstrap)
            printed += run(cluster, tmp_path, workers, (language, program, shown))
            if "@app.task" in code:
                module = code.split()[1].removesuffix(".py")  # its first line names its file
                run(cluster, tmp_path, workers, ("sh", f"{WORKER}{module}:app", None))
    assert printed
