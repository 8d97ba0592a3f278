"""Members of a group with the coordinator's own state machine, whose log commits at once."""

from __future__ import annotations

from itertools import count

from millpond._core.consumer import member as core
from millpond._core.consumer.member import Member, Subscribed
from millpond._core.gateways.known_member import KnownMember
from millpond.wire.errors import MillpondError
from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.events import Assigned, Released, Revoked
from millpond_broker.core.groups.sessions import Sessions
from millpond_broker.core.groups.state import Position
from tests.support.fakes.group_host import Host, topics


def _there(partitions):
    return [(topic_id.decode(), number) for topic_id, number in partitions]


def _here(partitions):
    return [(topic_id.encode(), number) for topic_id, number in partitions]


class Coordinated:
    """`events`: what each member told its consumer. Its messages arrive with `run`."""

    def __init__(self, **partitions):
        self.host = Host()
        self.metadata = topics(**partitions)
        self.now = 100.0
        self.sessions = Sessions(self.host.machine.state, self._now_ms)
        self.members = {}
        self.events = {}
        self.is_reachable = True
        self.heartbeats = self.answered_commits = 0
        self._ids = count(1)

    @property
    def _now_ms(self):
        return round(self.now * 1000)

    def member(self, name, *to, session_s=10.0, **more):
        ids = (f"{name}{number}" for number in count(1))
        made = (KnownMember if more else Member)(
            "g",
            Subscribed(to or ("t",)),
            session_s=session_s,
            draw_id=lambda: next(ids),
            jitter=lambda: 0.0,
            **more,
        )
        self.members[name], self.events[name] = made, []
        return made

    def run(self):
        """Let everything that can be said be said."""
        while sum(self._talk(member) for member in self.members.values()) or self._rebalance():
            pass
        for name, member in self.members.items():
            self.events[name] += member.events
            member.events.clear()

    def pass_time(self, seconds, *, step=0.5):
        until = self.now + seconds
        while self.now < until:
            self.now += step
            self.run()
            for group, members in self.sessions.tick(self._now_ms).items():
                self.host.ask(r.Leave(group, members))
        self.run()

    def take_events(self, name):
        taken, self.events[name] = self.events[name], []
        return taken

    def _rebalance(self):
        if not self.host.machine.unbalanced():
            return False
        self._tell(self.host.rebalance(self.metadata))
        return True

    def _talk(self, member):
        if member.needs_stream:
            if not self.is_reachable or member.failure or member.has_left:
                return False
            member.disconnected()
            member.connected()
        if not self.is_reachable:
            member.disconnected()
            return False
        requests = member.take(self.now)
        self.answered_commits += sum(bool(number) and type(each) is core.Commit for number, each in requests)
        self.heartbeats += sum(isinstance(request, core.Heartbeat) for _, request in requests)
        for request_id, request in requests:
            try:
                answer = self._answer(member, request)
            except MillpondError as error:
                answer = error
            told = self.host.told
            self.host.told = []
            if answer is not False:
                member.answered(request_id, answer, self.now)
            self._tell(told)
        return bool(requests)

    def _tell(self, effects):
        by_id = {member.id: member for member in self.members.values()}
        for effect in effects:
            member = by_id.get(effect.member)
            if member is None:
                continue
            partitions = [(effect.topic_id.encode(), number) for number in effect.partitions]
            epoch = getattr(effect, "epoch", 0)
            match effect:
                case Assigned():
                    member.changed(core.Change(epoch, assigned=partitions))
                case Revoked():
                    member.changed(core.Change(epoch, revoked=partitions))
                case Released():
                    member.changed(core.Change(epoch, removed=partitions))

    def _answer(self, member, request):
        ask = self.host.ask
        match request:
            case core.Join(
                member_id=member_id, previous_member_id=previous, is_returning=is_returning, to=to
            ):
                reply = ask(
                    r.Join("g", member_id, to.topics, to.pattern, to.metadata_version, is_returning, previous)
                )
                return core.Assignment(reply.epoch, _here(reply.partitions), _here(reply.revoked))
            case core.Heartbeat():
                return None if self.sessions.renew("g", member.id, self._now_ms) else False
            case core.Commit(epoch=epoch, offsets=offsets):
                positions = {(key[0].decode(), key[1]): Position(at) for key, at in offsets.items()}
                is_renewed = self.sessions.renew("g", member.id, self._now_ms)
                return core.Fenced(_here(ask(r.Commit("g", member.id, epoch, positions))), is_renewed)
            case core.Confirm(epoch=epoch, partitions=partitions):
                return ask(r.Confirm("g", member.id, epoch, _there(partitions)))
            case core.FetchOffsets(partitions=partitions):
                found = ask(r.FetchPositions("g", _there(partitions)))
                return core.Offsets(
                    {(key[0].encode(), key[1]): at.next_offset for key, at in found.positions.items()}
                )
            case core.Leave():
                return ask(r.Leave("g", [member.id]))
