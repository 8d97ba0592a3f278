"""The process that checks schemas: `python -m millpond_broker.schemas.checker`.

It reads requests from its standard input and writes the responses to its standard output (`messages.py`). It
ends when its standard input is closed, which also happens when the broker dies.

`process.py` starts it at the first request.
"""

from __future__ import annotations

import signal
import sys
from typing import Final

from millpond.wire.errors import InvalidSchema
from millpond_broker.child_messages import from_line
from millpond_broker.platforms import limit_memory
from millpond_broker.schemas.checker import kinds
from millpond_broker.schemas.checker.messages import Question, encode_answer
from millpond_broker.schemas.checker.values import Validator

MEMORY_BYTES_MAX: Final = 2 << 30
CPU_SECONDS_MAX: Final = 10.0
"""The CPU time limit for one request."""
VALUES_SECONDS: Final = 1.0
VALUES_SECONDS_PER_MIB: Final = 4.0
"""The CPU time limit for the values of a batch is VALUES_SECONDS, plus this much for each MiB. A small batch
gets less than CPU_SECONDS_MAX, since the other batches of its producer wait for it.
"""
NESTED_MAX: Final = 5000
"""The recursion limit. A schema that is nested deeper is refused."""


def _limit_time(size_bytes: int) -> None:
    """Set the CPU time limit for checking values of this size."""
    seconds = VALUES_SECONDS + VALUES_SECONDS_PER_MIB * size_bytes / (1 << 20)
    signal.setitimer(signal.ITIMER_PROF, min(seconds, CPU_SECONDS_MAX))


def main() -> None:
    """Answer requests until standard input ends."""
    limit_memory(MEMORY_BYTES_MAX)
    sys.setrecursionlimit(NESTED_MAX)
    output = sys.stdout.buffer
    validator = Validator(_limit_time)
    for line in sys.stdin.buffer:
        # At the limit, SIGPROF ends the process. There is no other way to stop a library.
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)
        try:
            answer = encode_answer(kinds.answer(from_line(line, Question), validator))
        except InvalidSchema as error:
            answer = encode_answer(error)
        except Exception as error:  # whatever a library raises: the next request may be valid
            answer = encode_answer(InvalidSchema(reason=f"it cannot be checked: {error!r}"))
        signal.setitimer(signal.ITIMER_PROF, 0)
        output.write(answer)
        output.flush()


if __name__ == "__main__":
    main()
