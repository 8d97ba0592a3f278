"""Chooses among channels of gRPC's core to one address (rule N4).

Such a channel has a fixed time for its handshake, and cannot be told to leave its connection.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc

from millpond._streams.race import HANDSHAKE_SECONDS_MAX

_PATIENT: Final = 2
"""The channel that has time for a slow handshake. Channels 0 and 1 take turns when one falls silent."""


class CoreChannels:
    """Up to three channels. Those that are not in use disconnect by themselves once they are idle.

    open_channel: returns a new channel, with these options in place of the usual ones.
    """

    def __init__(self, open_channel: Callable[[dict[str, int]], Any]) -> None:
        self._open = open_channel
        self._channels = {0: open_channel({})}
        self._turn = 0
        self._is_slow = False

    def current(self, *, is_late: bool) -> Any:
        """The channel for a new call. No call waits for a slow handshake, since the broker may be dead.

        `is_late`: a quick handshake may have run out of time, so a slow one begins beside the next.
        """
        self._is_slow |= is_late
        if is_late and _PATIENT not in self._channels:
            limit = {"grpc.min_reconnect_backoff_ms": round(1000 * HANDSHAKE_SECONDS_MAX)}
            self._channels[_PATIENT] = self._open(limit)
        if self._turn not in self._channels:
            self._channels[self._turn] = self._open({})
        quick = self._channels[self._turn]
        if self._is_slow:
            if quick.get_state() is grpc.ChannelConnectivity.READY:
                self._is_slow = False
            elif self._channels[_PATIENT].get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
                return self._channels[_PATIENT]
        return quick

    def leave_connection(self) -> None:
        """Make new calls on another connection. Those under way go on."""
        self._turn, self._is_slow = 1 - self._turn, False

    async def close(self) -> None:
        """Close the channels, and cancel their calls."""
        for channel in list(self._channels.values()):
            await channel.close()
