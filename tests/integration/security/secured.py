"""A broker in this process that requires security, with a token for everybody whom a test names."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import grpc

import millpond
from millpond.errors import UnknownGroup
from millpond_broker.core.metadata.commands import ChangeRules, RuleTexts
from tests.support.raw_client import OPTIONS as CHANNEL
from tests.support.served_broker import OPTIONS, Served, serving
from tests.support.waiting import until

ADMINISTRATOR = "admin"


@dataclass
class Secured:
    """What a test may touch. Clients are closed with the broker."""

    served: Served
    admin: millpond.Client
    channel: grpc.aio.Channel
    cleanup: AsyncExitStack
    tokens: dict[str, str] = field(default_factory=dict)

    async def client(self, name: str) -> millpond.Client:
        """A client of that principal."""
        token = await self.token(name)
        return await self.cleanup.enter_async_context(millpond.connect(self.served.address, token=token))

    async def token(self, name: str) -> str:
        """Its token."""
        if name not in self.tokens:
            self.tokens[name] = await self.admin.admin.create_token(name)
        return self.tokens[name]

    def metadata(self, name: str) -> tuple[tuple[str, str], ...]:
        """What a call of that principal says, who has a token; without a name, nothing."""
        return (("authorization", f"Bearer {self.tokens[name]}"),) if name else ()

    async def allow(self, *rules: RuleTexts) -> None:
        """Add rules."""
        await self.served.broker.change(ChangeRules(rules))

    async def prepare(
        self,
        topic: str,
        group: str,
        rules: Sequence[RuleTexts] = (),
        members: Mapping[str, Sequence[str]] | None = None,
    ) -> bytes:
        """Make a topic with a record and a group that has read it, rules, and roles or tenants. Return the id
        of the topic.
        """
        admin = self.admin.admin
        made = await admin.create_topic(topic, partitions=1, exist_ok=True)
        async with self.admin.producer() as producer:
            await producer.send(topic, b"value")
        try:
            await admin.describe_group(group)
        except UnknownGroup:
            async with self.admin.consumer(topic, group=group, stop="end") as consumer:
                async for _ in consumer:
                    pass
        if rules:
            await self.allow(*rules)
        for party, names in (members or {}).items():
            await admin.add_members(party, *names, adopt=True)
        for name in {rule[0] for rule in rules} | {
            name for names in (members or {}).values() for name in names
        }:
            if ":" not in name:
                await self.token(name)
        return made.id.bytes


@asynccontextmanager
async def secured(data_dir: Path) -> AsyncIterator[Secured]:
    """The broker, until the block ends."""
    options = replace(OPTIONS, security_required=True, administrators=(ADMINISTRATOR,))
    async with serving(data_dir, options=options) as served, AsyncExitStack() as cleanup:
        path = data_dir / "admin-token"
        await until(path.exists)
        token = path.read_text(encoding="ascii").strip()
        admin = await cleanup.enter_async_context(millpond.connect(served.address, token=token))
        channel = grpc.aio.insecure_channel(served.address, options=CHANNEL)
        cleanup.push_async_callback(channel.close)
        yield Secured(served, admin, channel, cleanup, {ADMINISTRATOR: token})
