"""All voters stop, and start again at new addresses (rule 78).

A voter that dials an address of an earlier site could reach the cluster that it was copied from. That is the
anomaly `earlier-address`. The usual faults continue during a move.
"""

from __future__ import annotations

from random import Random
from typing import Final

from millpond_broker.cluster.move import MOVING
from tests.sim.raft.membership import Replacer
from tests.sim.raft.voters import DATA, VoterHost, record_of
from tests.sim.raft.world import World

MOVES_FROM: Final = 1_000_000
"""Seeds from this one on have moves."""
ATTEMPTS: Final = 3
START_SECONDS_MAX: Final = 3.0


def plan_moves(world: World, replacer: Replacer, *, seed: int, seconds: float) -> None:
    """Attempt a move at a few random times."""
    random = Random(f"moves {seed}")

    def move() -> None:
        hosts = [host for host in world.hosts.values() if isinstance(host, VoterHost)]
        members = [host for host in hosts if not host.is_gone and host.host_id not in replacer.removed]
        if replacer.is_busy or not all(_knows_members(host, members) for host in members):
            return
        stored = members[0]._voter.image.voters
        for host in hosts:
            world.end(host.host_id, random.choice(("stop", "kill", "power")))
            host.is_gone |= host not in members
        world.site += 1
        world.count("cluster moved")
        addresses = {host.host_id: record_of(host.host_id, world.site).address for host in members}
        odd = random.choice(sorted(addresses))
        for host in members:
            host.known = dict(addresses)
            if len(members) > 2:  # the others are still a majority
                mistakes = ("", "typo:1", stored[odd].address, addresses[odd])
                host.known[odd] = random.choice(mistakes)
                host.known = {key: address for key, address in host.known.items() if address}
            world.after(random.random() * START_SECONDS_MAX, lambda key=host.host_id: world.start(key))

    for _ in range(ATTEMPTS):
        world.after(random.random() * seconds, move)


def _knows_members(host: VoterHost, members: list[VoterHost]) -> bool:
    """Whether a voter runs, knows the current voters, and has ended the last move."""
    voter = host._voter
    if voter is None or MOVING in host.disk.list(DATA):
        return False
    has_all_members = voter.image.voters.keys() == {member.host_id for member in members}
    return has_all_members and voter.voters == voter.image.voters
