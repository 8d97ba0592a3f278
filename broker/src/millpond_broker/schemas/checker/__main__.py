"""The process that checks schemas: `python -m millpond_broker.schemas.checker`.

A broker starts it when it first needs it.

The process reads requests from its standard input and writes the responses to its standard output
(`messages.py`). It ends when its standard input is closed, as it is when the broker ends in any way.
"""

from __future__ import annotations

import signal
import sys
from typing import Final

from millpond.wire.errors import InvalidSchema
from millpond_broker.json_lines import from_line
from millpond_broker.platforms import limit_memory
from millpond_broker.schemas.checker import kinds
from millpond_broker.schemas.checker.messages import Question, encode_answer
from millpond_broker.schemas.checker.values import Validator

MEMORY_BYTES_MAX: Final = 2 << 30
CPU_SECONDS_MAX: Final = 10.0
"""The CPU time limit for one request."""
VALUES_SECONDS: Final = 1.0
VALUES_SECONDS_PER_MIB: Final = 4.0
"""The lower limit for the values of a small batch, since the other batches of its producer wait for it."""
NESTED_MAX: Final = 5000
"""The recursion limit. A schema that is nested deeper is refused."""


def _limit_time(size_bytes: int) -> None:
    seconds = VALUES_SECONDS + VALUES_SECONDS_PER_MIB * size_bytes / (1 << 20)
    signal.setitimer(signal.ITIMER_PROF, min(seconds, CPU_SECONDS_MAX))


def main() -> None:
    """Answer requests until standard input ends."""
    limit_memory(MEMORY_BYTES_MAX)
    sys.setrecursionlimit(NESTED_MAX)
    output = sys.stdout.buffer
    validator = Validator(_limit_time)
    for line in sys.stdin.buffer:
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)  # libraries cannot be stopped in another way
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
