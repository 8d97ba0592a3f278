"""Tells the repeats that delivery at least once permits from those that are faults.

A place is a partition and an offset. Times are seconds on the wall clock, which both programs share.
"""

import math
from collections import defaultdict


class Queue:
    """A message may come again if its lease ended before its acknowledgement was stored (rules Q2 and Q3).
    It must not be leased after that was confirmed (rule Q4), nor be handled twice under one lease.
    """

    def __init__(self):
        self.leases = defaultdict(list)
        """By place: when a worker got the message, and with which ticket."""
        self.handlings = defaultdict(int)
        self.confirmed_at = {}
        self.lost = set()
        """The places at which an acknowledgement was refused."""

    def confirm(self, place, at):
        self.confirmed_at[place] = min(at, self.confirmed_at.get(place, math.inf))

    def faults(self):
        """Tickets grow. So they show whether a lease that arrived late was also granted late."""
        found = []
        for place, count in self.handlings.items():
            leases, confirmed_at = self.leases[place], self.confirmed_at.get(place, math.inf)
            tickets = {ticket for _, ticket in leases}
            earlier = [ticket for at, ticket in leases if at <= confirmed_at]
            if count > len(tickets) or max(tickets) > max(earlier, default=0):
                found.append((place, count, leases, confirmed_at))
        return found


class Group:
    """A record may come again while no commit covers it (rule G6), but not once one was confirmed."""

    def __init__(self):
        self.reads = []
        """Each place, and when its member began to wait for it."""
        self.committed_at = defaultdict(dict)
        """By partition and next offset: when the coordinator first told of that commit."""

    def faults(self):
        return [
            ((partition, offset), asked_at)
            for (partition, offset), asked_at in self.reads
            if any(end > offset and at < asked_at for end, at in self.committed_at[partition].items())
        ]
