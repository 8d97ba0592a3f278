"""The file outages.log of a chaos run: how long each fault stopped writes, and why.

Two kinds are told apart. With fewer in sync than the topic wants, nothing may be acknowledged, however good
the brokers are: a strike that meets what is being repaired after the one before it makes such a pause. All
others are the brokers' and the clients' own.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from tests.chaos.judge import Pause, summary
from tests.chaos.nemesis import Strike
from tests.chaos.timeline import Timeline

NOTABLE_SECONDS: Final = 0.5
"""A pause that is no longer needs no explanation."""
FEW_SECONDS: Final = 0.05
"""With too few in sync for no longer, that is not what a pause comes from."""


class Report:
    """What came of each strike, in words."""

    def __init__(self, strikes: Sequence[Strike], found: Sequence[Pause | None], timeline: Timeline) -> None:
        self._strikes = strikes
        self._pauses = found
        self._timeline = timeline

    def lines(self) -> Iterator[str]:
        """Yield a line for each fault, and then statistics."""
        for number, (strike, pause) in enumerate(self._each(), start=1):
            kind = "from its end until writes resumed" if strike.counts_from_heal else "longest outage"
            outcome = "writes never resumed" if pause is None else f"{kind} {self._told(pause, number)}"
            line = f"{number:3} {strike}: {outcome}"
            if strike.whole_at is not None and strike.healed_at is not None:
                line += f"; in sync {strike.whole_at - strike.healed_at:.1f} s after its end"
            yield line
        more = [pause for strike, pause in self._each() if strike.is_whole and strike.counts_from_heal]
        yield f"one broker down, enough replicas in sync: {_summary(self._alone(is_enough=True))}"
        yield f"one broker down, too few replicas in sync: {_summary(self._alone(is_enough=False))}"
        yield f"recovery after a majority was down or clients were disconnected: {_summary(more)}"

    def _each(self) -> Iterable[tuple[Strike, Pause | None]]:
        return zip(self._strikes, self._pauses, strict=True)

    def _alone(self, *, is_enough: bool) -> list[Pause | None]:
        return [
            pause
            for strike, pause in self._each()
            if strike.is_whole
            and not strike.counts_from_heal
            and (self._too_few(pause) < FEW_SECONDS) is is_enough
        ]

    def _too_few(self, pause: Pause | None) -> float:
        if pause is None:
            return 0.0
        return self._timeline.between(pause.partition, pause.began_at, pause.ended_at).too_few

    def _told(self, pause: Pause, number: int) -> str:
        """A pause; if it is worth a look, with what explains it, and when to look into the logs."""
        if pause.seconds < NOTABLE_SECONDS:
            return f"{pause.seconds:.2f} s"
        standing = self._timeline.between(pause.partition, pause.began_at, pause.ended_at)
        began = datetime.fromtimestamp(time.time() - time.monotonic() + pause.began_at, UTC)
        words = [f"{pause.partition} from {began:%H:%M:%S.%f}"[:-3]]
        if standing.unheard > FEW_SECONDS:
            words.append(f"{standing.unheard:.2f} s of it with no broker that serves")
        if standing.too_few > FEW_SECONDS:
            words.append(
                f"{standing.too_few:.2f} s of it with fewer than {self._timeline.min_insync} in sync"
            )
        if standing.leaderless > FEW_SECONDS:
            words.append(f"{standing.leaderless:.2f} s of it without a leader")
        others = [
            str(other)
            for other, strike in enumerate(self._strikes, start=1)
            if other != number
            and strike.began_at < pause.ended_at
            and (strike.healed_at is None or strike.healed_at > pause.began_at)
        ]
        if others:
            words.append(f"fault {', '.join(others)} in it, too")
        return f"{pause.seconds:.2f} s ({'; '.join(words)})"


def _summary(found: Iterable[Pause | None]) -> str:
    return summary(None if pause is None else pause.seconds for pause in found)
