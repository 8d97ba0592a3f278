"""`millpond acl` and `millpond quota`, as administrators type them."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

from tests.integration.security.secured import ADMINISTRATOR, Secured, secured
from tests.support.cli import run_command


async def run(cluster: Secured, *words: str, status: int = 0) -> str:
    """What the command prints."""
    environment = {
        **os.environ,
        "MILLPOND_BOOTSTRAP": cluster.served.address,
        "MILLPOND_TOKEN": cluster.tokens[ADMINISTRATOR],
    }
    done = await asyncio.to_thread(run_command, words, environment)
    output = (done.stdout + done.stderr).decode()
    assert done.returncode == status, output
    return output


async def test_rules_roles_and_quotas_on_the_command_line(tmp_path: Path) -> None:
    async with secured(tmp_path) as cluster:
        added, *_ = await asyncio.gather(
            run(cluster, "acl", "add", "role:billing", "read", "topic:orders*"),
            run(cluster, "acl", "add-member", "role:billing", "bob", "carol"),
            run(cluster, "quota", "set", "admin", "write_rate=10MB", "connections=50"),
        )
        assert added == "added: role:billing read topic:orders*\n"
        allowed, refused, members, used, unknown = await asyncio.gather(
            run(cluster, "acl", "test", "bob", "read", "topic:orders-eu"),
            run(cluster, "acl", "test", "bob", "write", "topic:orders-eu", status=1),
            run(cluster, "acl", "members", "-o", "json"),
            run(cluster, "quota", "describe", "-o", "json"),
            run(cluster, "acl", "remove", "bob", "read", "topic:orders*", status=1),
        )
        assert allowed == "allowed: role:billing read topic:orders*\n"
        assert refused.startswith("refused: no rule allows bob to write")
        assert json.loads(members) == {"party": "role:billing", "members": ["bob", "carol"]}
        limits = {(each["limit"], each["maximum"]) for each in map(json.loads, used.splitlines())}
        assert limits == {("write_rate", 10**7), ("connections", 50)}
        assert "there is no rule" in unknown
