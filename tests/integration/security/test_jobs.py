"""A command about a job needs the rights of what it does (rule J8)."""

from __future__ import annotations

from contextlib import closing

import pytest

from millpond import connect
from millpond.errors import Forbidden, InvalidRequest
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


@pytest.mark.parametrize("elsewhere", ["write", "view"])
async def test_queue_operations_skip_rate_topics_that_the_caller_may_not_use(cluster, elsewhere):
    address, rated = cluster.served.address, f"{QUEUE}.task-mail"
    with closing(App("shop", bootstrap=address, token=await cluster.token("admin"))) as app:
        await app.task(name="mail", rate=1)(lambda: None).aenqueue()
        plain = app.task(name="plain")(lambda: None)
        key = (await plain.aenqueue()).id.encode()
        await plain.aenqueue()
    await cluster.allow(
        *(("ops", may, kind, QUEUE) for may in ("read", "administer") for kind in ("topic", "group"))
    )
    await cluster.allow(("ops", elsewhere, "topic", rated), ("ops", "view", "group", rated))
    async with connect(address, token=await cluster.token("ops")) as client:
        admin = client.admin
        assert len(await admin.peek(QUEUE, QUEUE)) == (3 if elsewhere == "view" else 2)
        assert (await admin.scan_queue(QUEUE, QUEUE, state="ready")).items
        assert (await admin.trace(QUEUE, key=key)).topic == QUEUE
        assert await admin.find_message(QUEUE, QUEUE, key=key)
        assert await admin.cancel_message(QUEUE, QUEUE, key=key)
        assert await admin.retry_now(QUEUE, QUEUE) == await admin.redrive(QUEUE, QUEUE) == 0
        assert await admin.purge(QUEUE, QUEUE) == 1
        with pytest.raises(InvalidRequest):
            await admin.delete_queue(QUEUE, QUEUE)
        assert (await admin.describe_queue(rated, rated)).ready == 1


async def test_only_an_administrator_of_the_app_erases_or_cancels_for_an_erase(cluster):
    address = cluster.served.address
    admins, ops = [App("shop", bootstrap=address, token=await cluster.token(it)) for it in ("admin", "ops")]
    with closing(admins), closing(ops):
        job = await admins.task(name="mail")(lambda: None).aenqueue()
        await cluster.allow(*(("ops", "administer", kind, QUEUE) for kind in ("topic", "group")))
        await cluster.allow(*(("ops", may, "topic", STATE) for may in ("read", "write")))
        with pytest.raises(Forbidden, match=f"administer.*{STATE}"):
            await ops.aerase([job.id])
        assert (await job.ainfo()).state == "queued"
        await cluster.allow(("ops", "administer", "topic", STATE))
        assert (await ops.aerase([job.id])).jobs == (job.id,)
