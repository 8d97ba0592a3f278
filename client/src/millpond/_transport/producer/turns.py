"""The lock by which the tasks and threads of one producer take turns with their transactions.

`transactional` takes it when a transaction begins, and passes it on when the transaction has ended.
"""

from __future__ import annotations

import asyncio
from collections import deque


class Turns:
    """A first-come, first-served lock whose timeout can restart each time the lock changes hands."""

    def __init__(self) -> None:
        self._is_taken = False
        self._hand_overs = 0
        # Bounded by the callers, who wait.
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def take(self, seconds: float, *, for_each: bool) -> bool:
        """Wait for the lock, and return whether it was taken within `seconds`.

        With `for_each`, the time starts again if the lock has changed hands meanwhile.
        """
        if not self._is_taken:
            self._is_taken = True
            return True
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            while not turn.done():
                hand_overs_before = self._hand_overs
                await asyncio.wait([turn], timeout=seconds)
                has_line_moved = self._hand_overs != hand_overs_before
                if not (for_each and has_line_moved):
                    break
        except BaseException:  # cancelled: if the lock was just passed to this task, pass it on
            if turn.done():
                self.pass_on()
            raise
        finally:
            if not turn.done():
                self._waiting.remove(turn)
        return turn.done()

    def pass_on(self) -> None:
        """Release the lock to the next waiter."""
        self._hand_overs += 1
        if self._waiting:
            self._waiting.popleft().set_result(None)
        else:
            self._is_taken = False
