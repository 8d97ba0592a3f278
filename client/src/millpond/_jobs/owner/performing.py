"""Does the effects of committed records, through whatever a backend has for queues and for other owners.

It changes no record. `_jobs.host` and `tasks.backends._memory_owner` call `perform`, and give its
outcome back to `machine.decide` as `Performed`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from millpond._jobs.backend_types import Withdrawal
from millpond._jobs.owner.commands import (
    Accepted,
    Answer,
    Command,
    Done,
    Later,
    Occupied,
    Offer,
    OpenClaim,
    Refused,
    Report,
    Sighting,
    Unchecked,
    Watch,
)
from millpond._jobs.owner.effects import Discard, Effect, Find, Produce, Send, Withdraw
from millpond._jobs.owner.machine import Outcome, Produced, Searched
from millpond._jobs.ownership import MessageName

OFFERS_MAX: Final = 4
"""How often the holder of a key is asked in a row while a worker keeps changing it."""


class EffectBackend(Protocol):
    """What an owner reaches outside its partition. A method that raises has decided nothing, except that
    `produce` may have stored its message unless its error says otherwise.
    """

    async def produce(self, request: Produce) -> str:
        """Append a message once, and return its place."""

    async def find(self, message: MessageName) -> Sighting | None:
        """Return where a message is. None: its topic does not have it."""

    async def withdraw(self, message: MessageName) -> Withdrawal:
        """Cancel a message that is in its queue, and wait a moment for its handler to stop."""

    async def discard(self, message: MessageName) -> None:
        """Cancel a message that is in its queue, or remove its dead letter."""

    async def send(self, commands: Sequence[Command]) -> list[Answer]:
        """Have commands decided by their owners."""


async def perform(backend: EffectBackend, effect: Effect) -> Outcome:
    """Do one effect. Later means that it has to be done again. Raises the errors of the backend."""
    match effect:
        case Produce():
            return Produced(await backend.produce(effect))
        case Find():
            return Searched(await backend.find(effect.message))
        case Withdraw():
            withdrawal = await backend.withdraw(effect.message)
            if withdrawal.is_cancelled:
                return Searched(None, withdrawal)
            return Searched(await backend.find(effect.message), withdrawal)
        case Discard():
            await backend.discard(effect.message)
            return Done()
        case Send():
            return await _send(backend, effect.commands)


async def _send(backend: EffectBackend, commands: Sequence[Command]) -> Answer:
    """Send commands, and the further ones that their answer calls for. Returns the answer that counts."""
    answers = await backend.send(commands)
    last = commands[-1]
    answer = answers[-1]
    if isinstance(answer, Occupied) and answer.claim is not None:
        # A legacy SDK has taken the key. Its job needs a status before it is asked about that key.
        await backend.send([OpenClaim(answer.job, answer.claim)])
    if isinstance(last, Offer) and isinstance(answer, Unchecked):
        return await _offer_again(backend, last, answer)
    if isinstance(last, Watch) and isinstance(answer, Accepted):  # a unique job stands for this member
        (answer,) = await backend.send([replace(last, job=answer.job)])
        return answer
    for earlier_answer in answers:
        if isinstance(earlier_answer, Later | Refused):  # the effect is done only when all its commands are
            return earlier_answer
    return answer


async def _offer_again(backend: EffectBackend, offer: Offer, holder: Unchecked) -> Answer:
    """Compare the holder of a key with its queue, and then ask it again (rules J5 and J7)."""
    for _ in range(OFFERS_MAX):
        sighting = await backend.find(holder.message)
        commands: list[Command] = []
        if sighting is not None or not holder.may_be_scheduled:  # no queue has a scheduled message
            commands.append(Report(offer.job, holder.stamp, sighting))
        commands.append(replace(offer, seen=holder.stamp))
        *_, answer = await backend.send(commands)
        if not isinstance(answer, Unchecked):
            return answer
        holder = answer
    return Later()
