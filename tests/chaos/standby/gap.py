"""The link to a standby is cut for longer than a topic's retention (rule M3)."""

from __future__ import annotations

import time
from typing import Final

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.chaos.standby.operating import ask, await_new_moment, mirror_command, operating
from tests.support.cli import Cli
from tests.support.cluster import values
from tests.support.far_cluster import FarCluster
from tests.support.waiting import until

SHORT: Final = {"retention_ms": 1000, "segment_bytes": 4096}
TOPICS: Final = ("short", "long")
CALL_SECONDS: Final = 5
"""The mirror's time-out. The cut lasts longer, so that its calls fail."""


class _Writer:
    """Sends the same records to both topics."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []

    async def begin(self, client: Client) -> None:
        await client.admin.create_topic("short", partitions=1, config=SHORT)
        await client.admin.create_topic("long", partitions=1)
        await self.send(client)

    async def send(self, client: Client) -> None:
        self.sent.append(b"%01000d" % len(self.sent))
        async with client.producer() as producer:
            for topic in TOPICS:
                await producer.send(topic, self.sent[-1])

    async def outrun_retention(self, client: Client) -> None:
        """Send until the source has deleted records that no mirror can have read."""
        ends_at = time.monotonic() + CALL_SECONDS + 1

        async def has_deleted(offset: int) -> bool:
            await self.send(client)
            [log_start] = (await client.admin.list_offsets("short", at="beginning")).values()
            return log_start > offset

        await until(lambda: has_deleted(0))
        unread = len(self.sent)
        await until(lambda: has_deleted(unread))
        await until(lambda: time.monotonic() > ends_at)
        await client.admin.alter_topic("short", config={"retention_ms": -1})  # the judge wants the rest


def gap(brokers: int) -> list[str]:
    writer = _Writer()
    with (
        LocalCluster(brokers, config={"limits.upkeep_ms": 200}) as east,
        FarCluster(brokers, round_trip_s=0.01) as west,
        operating() as operator,
    ):
        ask(east, writer.begin)
        mirror = operator.start_mirror(east, west, "--every", "0.5", "--timeout", str(CALL_SECONDS))
        with west.cut_off():
            ask(east, writer.outrun_retention)
        healed_at = time.monotonic()
        ask(east, writer.send)
        await_new_moment(west)
        resumed_s = time.monotonic() - healed_at
        has_survived = mirror.process.poll() is None
        said = Cli(west.bootstrap).text("mirror", "status")
        mirror_command(west, "promote")
        kept = ask(east, lambda client: values(client, "short"))
        short = ask(west, lambda client: values(client, "short"))
        long = ask(west, lambda client: values(client, "long"))
    print(f"gap: a new moment {resumed_s:.1f} s after the cut; `mirror status` says:\n{said}", end="")
    promises = {
        "the mirror has ended": has_survived,
        "the gap is not reported": "gap in short-0" in said,
        "a gap is reported where none is": "gap in long" not in said,
        "the standby lacks records from after the gap": bool(kept) and short[-len(kept) :] == kept,
        "the topic with a long retention differs": long == writer.sent,
    }
    return [text for text, is_kept in promises.items() if not is_kept]
