"""A command about a job needs the rights of what it does (rule J8)."""

from __future__ import annotations

from contextlib import closing

import pytest

from millpond.errors import Forbidden
from millpond.tasks import App

STATE, QUEUE = "tasks.shop.state", "tasks.shop.queue-default"


async def test_the_owner_lends_no_caller_its_rights(cluster):
    apps = [
        App("shop", bootstrap=cluster.served.address, token=await cluster.token(it))
        for it in ("admin", "web")
    ]
    with closing(apps[0]) as admins, closing(apps[1]) as webs:
        await admins.task(name="mail")(lambda: None).using(id="first").aenqueue()
        mail = webs.task(name="mail")(lambda: None).using(id="second")
        await cluster.allow(("web", "read", "topic", STATE), ("web", "view", "topic", QUEUE))
        with pytest.raises(Forbidden, match=f"write.*{STATE}"):
            await mail.aenqueue()

        await cluster.allow(("web", "write", "topic", STATE))
        for refused in (mail.aenqueue(), webs.job("first").asignal("go")):
            with pytest.raises(Forbidden, match=f"write.*{QUEUE}"):
                await refused

        await cluster.allow(("web", "write", "topic", QUEUE))
        job = await mail.aenqueue()
        assert await job.asignal("go")
        with pytest.raises(Forbidden, match="read"):
            await job.acancel()
        await cluster.allow(("web", "read", "topic", QUEUE), ("web", "read", "group", QUEUE))
        assert await job.acancel() == "cancelled"
