"""A group with the default `on_gap`, whose operator answers each gap with the error's remedy (rule G11).

trim-raised     it continues after a trim, unless faults have kept that out of the metadata

The rest is in `judge`. It is a `silent-gap` if the group passes a deleted record that nobody has trimmed, and
`skipped` if it does not go on after the reset.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from millpond.client import Client
from millpond.consumer import Consumer
from millpond.wire.errors import OffsetOutOfRange
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import RunContext
from tests.sim.mixed.model import Log, Subscription
from tests.sim.mixed.readers import Member

GROUP: Final = "careful"


def begin(context: RunContext) -> None:
    random, names = Random(f"gaps {context.world.seed}"), list(context.topics)
    subscription = Subscription(
        GROUP,
        tuple(random.sample(names, random.randint(1, len(names)))),
        is_queue=False,
        is_transactional=False,
        hears_of_gaps=True,
        passes_trims=True,
    )
    context.model.subscriptions.append(subscription)
    DefaultMember(context, "careful member", subscription)


class DefaultMember(Member):
    """The only member, so that the group is empty for the reset."""

    _stopped_in: str | None = None
    """The topic whose gap has stopped the group."""

    async def once(self, client: Client) -> None:
        if self._stopped_in is not None:
            name, self._stopped_in = self._stopped_in, None  # if the reset fails, the gap is raised again
            await self._reset(client, name)
        await super().once(client)

    async def _reset(self, client: Client, name: str) -> None:
        try:
            await client.admin.reset_offsets(GROUP, name, shift=0)
            self.world.count("resets after a gap")
        finally:  # a call that fails may have taken effect
            topics = [each for topic in self.model.living(name) for each in self.model.with_priorities(topic)]
            logs = [log for topic in topics for log in topic.logs]
            self.subscription.gaps += [(log, range(log.start)) for log in logs]

    async def _pass_over(self, _consumer: Consumer[Any, Any], gap: OffsetOutOfRange, log: Log, /) -> None:
        if gap.log_start in log.trimmed_starts or self._is_only_trimmed(log):
            raise Anomaly("trim-raised", f"{self.name} is told {gap!r}")
        self._stopped_in = gap.topic
        raise gap

    def _is_only_trimmed(self, log: Log) -> bool:
        """Whether nothing but a trim deletes its records, and nothing keeps that from being recorded."""
        topic = log.topic
        is_kept = topic.image.config.retention_bytes is None and topic.restored_from is None
        return is_kept and self.context.is_faultless
