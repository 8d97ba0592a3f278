"""What the tests of the metadata log build with: a log on a simulated disk, and a broker's commands."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Final, TypeVar

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.cluster.planner import PlanOptions, plan
from millpond_broker.core.metadata.apply import Applied, MetadataImage
from millpond_broker.core.metadata.commands import (
    AllocateProducerIds,
    ClaimController,
    Command,
    UnfenceBroker,
)
from millpond_broker.core.metadata.outcomes import Ok, ProposeOutcome
from millpond_broker.metadata.single_voter import SoloMetadataLog, SoloOptions
from millpond_broker.storage.files import Files
from tests.support.builders.metadata import alive, disk_of, registration
from tests.unit.broker.metadata.builders import DIRECTORY

T = TypeVar("T")
BROKER: Final = 1
TIMEOUT: Final = 20.0
"""For what takes no time at all."""


async def inline(call: Callable[[], T]) -> T:
    """Blocks the loop instead: the simulated disk belongs to one thread."""
    return call()


def ids(seed: int = 0) -> Callable[[], bytes]:
    """Ids from a seed."""
    random = Random(seed)
    return lambda: random.randbytes(16)


async def open_log(
    files: Files,
    *,
    seed: int = 0,
    broker_id: int = BROKER,
    directory_id: str = disk_of(BROKER),
    options: SoloOptions | None = None,
) -> SoloMetadataLog:
    """The log of a broker's start."""
    return await SoloMetadataLog.open(
        files,
        DIRECTORY,
        broker_id=broker_id,
        directory_id=directory_id,
        new_id=ids(seed),
        run_blocking=inline,
        options=options,
    )


@asynccontextmanager
async def opened(
    files: Files, *, seed: int = 0, options: SoloOptions | None = None
) -> AsyncIterator[SoloMetadataLog]:
    """The log, closed at the end, in whatever state it is then."""
    log = await open_log(files, seed=seed, options=options)
    try:
        yield log
    finally:
        await log.close()


def must(outcome: ProposeOutcome) -> Applied:
    """The result of a proposal that was applied."""
    assert isinstance(outcome, Ok), outcome
    assert isinstance(outcome.result, Applied), outcome.result
    return outcome.result


async def do(log: SoloMetadataLog, command: Command) -> Applied:
    """Propose a command that is applied."""
    return must(await log.propose(command, TIMEOUT))


async def control(log: SoloMetadataLog, *live: int) -> None:
    """What a controller does while these brokers have sessions."""
    while commands := plan(log.image, alive(log.image, *live), 0, PlanOptions(lifts=True)):
        for command in commands:
            await do(log, command)


async def join(log: SoloMetadataLog, start: int = 1) -> MetadataImage:
    """What a broker does at its start number `start`."""
    await do(log, ClaimController(BROKER, log.term))
    await control(log)
    epoch = log.image.brokers[BROKER].epoch if log.image.brokers else 0
    await do(
        log, replace(registration(BROKER, start=start), feature_level=FEATURE_LEVEL, previous_epoch=epoch)
    )
    await do(log, UnfenceBroker(BROKER, log.image.brokers[BROKER].epoch))
    await control(log, BROKER)
    return log.image


def allocation(image: MetadataImage, count: int = 1) -> AllocateProducerIds:
    """A command that gives a different value each time it is applied."""
    return AllocateProducerIds(BROKER, image.brokers[BROKER].epoch, count)
