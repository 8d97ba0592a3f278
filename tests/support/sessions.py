"""Reads a broker's session as the stream of a client would."""

import asyncio


async def taken(session, nothing):
    """Wait until `session.take()` returns something other than `nothing`, and return that."""
    woken = asyncio.Event()
    session.wake = woken.set
    while (found := session.take()) == nothing:
        woken.clear()
        await woken.wait()
    return found
