"""Runs a test's own program against whole simulated brokers, without faults but those that it causes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from millpond.client import Client
from millpond_broker.core.metadata.commands import FEATURE_LEVEL
from tests.sim.cluster.sdk import SdkProcess, installed
from tests.sim.cluster.world import World, running

SECONDS_MAX = 10_000.0
"""In virtual time."""


def play(story: Callable[[World, Client], Awaitable[None]], brokers: int = 3, voters: int = 3) -> None:
    """Start the brokers, and run the story as a process that has a client."""
    ended: list[BaseException | None] = []

    async def told(client: Client) -> None:
        try:
            async with client:
                await story(world, client)
        except Exception as error:  # raised below, with its traceback
            ended.append(error)
        else:
            ended.append(None)

    with running(lambda loop: World(loop, 1, brokers, voters=voters)) as world, installed(world):
        for host in world.hosts.values():
            host.start()
        assert world.run(30, lambda: world.is_whole() and world.image.feature_level == FEATURE_LEVEL)
        SdkProcess(world, 100, "story").run(told)
        assert world.run(SECONDS_MAX, lambda: bool(ended)), "the story does not end"
        if ended[0] is not None:
            ended[0].add_note("\n".join(world.told()[-20:]))
            raise ended[0]


def leaders(world: World, topic: str) -> set[int | None]:
    """The brokers that lead the partitions of a topic."""
    return {each.leader for each in world.image.topics[world.image.topic_ids[topic]].partitions}
