"""A member of a consumer group whose id is given, such as that of a Kafka client behind a gateway.

`_transport/gateways/consumer.py` runs it.
"""

from __future__ import annotations

from collections.abc import Callable

from millpond._core.consumer.member import (
    Answer,
    Assignment,
    Join,
    Member,
    Subscribed,
    _Holding,
    _State,
)
from millpond.wire.errors import UnknownMember


class KnownMember(Member):
    """A member that fails with UnknownMember when the group drops it, instead of rejoining.

    With `is_returning` it takes over a membership from another process. The client behind that membership may
    still be reading its partitions.
    """

    def __init__(
        self,
        group: str,
        to: Subscribed,
        *,
        member_id: str,
        is_returning: bool,
        session_s: float,
        draw_id: Callable[[], str],
        jitter: Callable[[], float],
    ) -> None:
        super().__init__(group, to, session_s=session_s, draw_id=draw_id, jitter=jitter)
        self.id = member_id
        self._is_returning = is_returning

    @property
    def is_starting(self) -> bool:
        """Whether the member has partitions whose starting offsets it does not know yet."""
        return any(holding.state is _State.NEW for holding in self._held.values())

    def disconnected(self, *, is_unheard: bool = False) -> None:
        # A returning member's join can safely be repeated, so it counts as not received.
        super().disconnected(is_unheard=is_unheard or self._is_returning)

    def _join(self) -> Join:
        join = super()._join()
        return join._replace(is_returning=True) if self._is_returning else join

    def _on_joined(self, join: Join, assignment: Assignment, sent_at: float, now: float) -> None:
        if self._is_returning:
            self._is_returning = False
            for partition in assignment.revoked:  # the client must still release these
                self._held[partition] = _Holding(_State.READING)
        super()._on_joined(join, assignment, sent_at, now)

    def answered(self, request_id: int, answer: Answer, now: float) -> None:
        before = self.id
        super().answered(request_id, answer, now)
        if isinstance(answer, UnknownMember) and self.id != before:
            self.failure = answer
