"""Which members of groups are alive, as their coordinator sees it (rules G3, G4 and H8).

Sessions are not part of the replicated state: a heartbeat costs no write, and a new coordinator restarts
their timers. Times come from a monotonic clock (ms), unlike the timestamps that the state machine stores.

A session that has ended is never renewed. `groups/coordinator.py` reports the heartbeats and the time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from millpond.wire.errors import UnknownMember
from millpond_broker.core.groups.state import Group, GroupsState, Member


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """Time limits for members' sessions, in ms. Each member chooses its own session timeout."""

    confirm_ms: int = 60_000
    """How long a member has to confirm a revocation."""
    predecessor_ms: int = 5_000
    """Added to sessions after a load: the previous coordinator may answer heartbeats until its lease ends."""
    tick_gap_ms_max: int = 1_000
    """A longer gap between two ticks means that the coordinator was paused, and received no heartbeats."""


@dataclass(slots=True)
class _MemberSession:
    joined_epoch: int
    """The epoch in which the member joined. It tells a member from an earlier one with the same id."""
    expires_at_ms: int
    renewed_at_ms: int = 0
    is_over: bool = False
    """Whether the session has ended. It is never renewed, even if the member's removal is not yet stored."""


class Sessions:
    """Tracks the sessions of all members, starting from a state that was just loaded.

    The host calls `tick` several times a second, after handling the heartbeats that have arrived, and sends
    `Leave` for the members whose sessions ended.
    """

    def __init__(
        self,
        state: GroupsState,
        now_ms: int,
        options: SessionOptions | None = None,
        on_overdue: Callable[[str], None] = lambda _group: None,
    ) -> None:
        """`on_overdue` gets the group of each session that ends with a revocation overdue (rule G4)."""
        self._state = state
        self._on_overdue = on_overdue
        self._options = options or SessionOptions()
        self._ticked_at_ms = now_ms
        self._sessions: dict[tuple[str, str], _MemberSession] = {}
        self._revoked_at_ms: dict[tuple[str, str, int], int] = {}
        """When each revocation was first seen unconfirmed, plus later pauses, by group, member and epoch."""
        for name, group in state.groups.items():
            for member_id, member in group.members.items():
                self._get_or_start_session(name, member_id, member, now_ms + self._options.predecessor_ms)
        self._track_revocations(now_ms)

    def renew(self, group: str, member: str, now_ms: int) -> bool:
        """Renew a member's session, and return whether to answer its heartbeat. Raises UnknownMember.

        The member counts the renewed session from when it sent the heartbeat, so it stops reading before the
        session ends here (rule G3).
        """
        group_state = self._state.groups.get(group)
        if group_state is None or member not in group_state.members:
            raise UnknownMember(group=group, member=member)
        known = group_state.members[member]
        session = self._get_or_start_session(group, member, known, now_ms)
        if session.is_over or self._is_confirmation_overdue(group, group_state, member, now_ms):
            return False
        session.expires_at_ms = max(session.expires_at_ms, now_ms + known.session_ms)
        session.renewed_at_ms = now_ms
        return True

    def renewed_at_ms(self, group: str, member: str) -> int:
        """Return when the member's latest heartbeat was answered; 0 if none was."""
        session = self._sessions.get((group, member))
        return 0 if session is None else session.renewed_at_ms

    def resume(self, now_ms: int) -> None:
        """Note that the host has skipped the ticks until now on purpose, because there were no members.

        The next `tick` then does not take that time for a pause of the coordinator.
        """
        self._ticked_at_ms = now_ms

    def tick(self, now_ms: int) -> dict[str, list[str]]:
        """Return the members whose sessions ended, by group. Each is reported until it leaves the state."""
        gap_ms = now_ms - self._ticked_at_ms
        self._ticked_at_ms = now_ms
        if gap_ms > self._options.tick_gap_ms_max:
            # The coordinator was paused. It read no heartbeats and no confirmations, which must not count
            # against the members.
            paused_ms = gap_ms - self._options.tick_gap_ms_max
            for session in self._sessions.values():
                session.expires_at_ms += paused_ms
            for revocation in self._revoked_at_ms:
                self._revoked_at_ms[revocation] += paused_ms
        self._track_revocations(now_ms)
        ended: dict[str, list[str]] = {}
        earlier_sessions = self._sessions
        self._sessions = {}  # built anew, which drops the sessions of members that have left
        for name, group in self._state.groups.items():
            for member_id, member in group.members.items():
                if (name, member_id) in earlier_sessions:
                    self._sessions[name, member_id] = earlier_sessions[name, member_id]
                session = self._get_or_start_session(name, member_id, member, now_ms)
                if session.is_over or session.expires_at_ms <= now_ms:
                    if not session.is_over and self._is_confirmation_overdue(name, group, member_id, now_ms):
                        self._on_overdue(name)
                    session.is_over = True
                    ended.setdefault(name, []).append(member_id)
        return ended

    def _get_or_start_session(
        self, group: str, member_id: str, member: Member, now_ms: int
    ) -> _MemberSession:
        """Return the member's session, and start a new one if the member has just joined or rejoined."""
        session = self._sessions.get((group, member_id))
        if session is None or session.joined_epoch != member.joined_epoch:
            session = _MemberSession(member.joined_epoch, now_ms + member.session_ms)
            self._sessions[group, member_id] = session
        return session

    def _track_revocations(self, now_ms: int) -> None:
        """Start the timer of each new revocation, and drop the timers of those that have ended."""
        earlier = self._revoked_at_ms
        self._revoked_at_ms = {}
        for name, group in self._state.groups.items():
            for member, revoked in group.revoked.items():
                for epoch in set(revoked.values()):
                    self._revoked_at_ms[name, member, epoch] = earlier.get((name, member, epoch), now_ms)

    def _is_confirmation_overdue(self, name: str, group: Group, member: str, now_ms: int) -> bool:
        """Whether the member has failed to confirm a revocation in time (rule G4)."""
        for epoch in set(group.revoked.get(member, {}).values()):
            revoked_at_ms = self._revoked_at_ms.get((name, member, epoch), now_ms)
            if revoked_at_ms + self._options.confirm_ms <= now_ms:
                return True
        return False
