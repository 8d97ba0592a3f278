"""Chooses among several channels of gRPC's core to one address (rule N4).

One channel is not enough: its time for a handshake is fixed, and it cannot be told to leave a connection that
has fallen silent. So a slow handshake and a new connection each take another channel.

Each `Link` (`channel.py`) that uses gRPC's core has a `CoreChannels`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from weakref import WeakSet

import grpc

from millpond._streams.race import HANDSHAKE_SECONDS_MAX

LEFT_MAX: Final = 8
"""How many channels that were left may stay open. Beyond that, the oldest is used again."""


class CoreChannels:
    """The channels to one address. Those that are not in use disconnect by themselves once they are idle.

    open_channel: returns a new channel, with these options in place of the usual ones.
    """

    def __init__(self, open_channel: Callable[[dict[str, int]], Any]) -> None:
        self._open_channel = open_channel
        self._calls: dict[Any, WeakSet[Any]] = {}
        """The open channels, with their calls."""
        self._quick = self._chosen = self._open({})
        """The usual channel, with a short time for its handshake. None after `leave_connection`, until the
        next call. `_chosen` is the channel that `current` has returned last.
        """
        self._patient: Any = None
        """The channel with time for a slow handshake. None until a quick handshake has run out of time."""
        self._left: list[Any] = []
        """The channels that new calls avoid, oldest first. Earlier calls may still use them."""
        self._is_slow = False
        """Whether a quick handshake may have run out of time, and the quick channel has not
        connected since.
        """

    def _open(self, options: dict[str, int]) -> Any:
        channel = self._open_channel(options)
        self._calls[channel] = WeakSet()
        return channel

    def current(self, *, is_late: bool) -> Any:
        """The channel for a new call. No call waits for a slow handshake, since the broker may be dead.

        `is_late`: a quick handshake may have run out of time, so a slow one begins beside the next.
        """
        self._is_slow |= is_late
        if is_late and self._patient is None:
            self._patient = self._open({"grpc.min_reconnect_backoff_ms": round(1000 * HANDSHAKE_SECONDS_MAX)})
        if self._quick is None:
            self._quick = self._left.pop(0) if len(self._left) > LEFT_MAX else self._open({})
        self._chosen = self._quick
        if self._is_slow:
            if self._quick.get_state() is grpc.ChannelConnectivity.READY:
                self._is_slow = False
            elif self._patient.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
                self._chosen = self._patient
        return self._chosen

    def keep_for(self, call: Any) -> None:
        """Keep the channel that `current` has just returned open until `call.done()`."""
        self._calls[self._chosen].add(call)

    def leave_connection(self) -> None:
        """Make new calls on another connection. Those under way go on."""
        if self._quick is not None:
            self._left.append(self._quick)
        if self._chosen is self._patient and len(self._left) < LEFT_MAX:
            self._left.append(self._patient)
            self._patient = None
        self._quick = None
        self._is_slow = False

    async def close_left(self) -> None:
        """Close the channels that were left, unless they still carry calls."""
        while unused := [each for each in self._left if all(call.done() for call in self._calls[each])]:
            self._left.remove(unused[0])
            del self._calls[unused[0]]
            await unused[0].close()

    async def close(self) -> None:
        """Close the channels, and cancel their calls."""
        for channel in list(self._calls):
            await channel.close()
