"""Every call needs a right, or shows only what its caller may see; and the manual says which."""

from __future__ import annotations

from pathlib import Path

from millpond_broker.rpc.rights import ROWS
from tests.integration.security.calls import (
    CALLERS,
    PAGE,
    REFUSED,
    REQUESTS,
    ask_all,
    in_page,
    table,
)
from tests.integration.security.secured import secured


async def test_who_may_call_what_is_as_the_manual_says(tmp_path: Path) -> None:
    """If it has changed on purpose: `python -m tests.integration.security.calls`."""
    assert set(REQUESTS) == set(ROWS)
    async with secured(tmp_path) as cluster:
        codes = await ask_all(cluster)
        assert [name for name, found in codes.items() if found["anonymous"] != "UNAUTHENTICATED"] == []
        assert [name for name, found in codes.items() if found["administrator"] in REFUSED] == []
        names = {topic.name for topic in await cluster.admin.admin.list_topics()}
        assert {"acme.orders", "other.acme.new"} <= names, "another tenant reached only its own names"
    assert in_page(PAGE.read_text(encoding="utf-8")) == table(codes)
    assert len(CALLERS) == 6
