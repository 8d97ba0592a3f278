"""The process that compacts logs: `python -m millpond_broker.log_cleaner`.

It reads one `CleaningJob` from its standard input and writes the results to its standard output
(`child_messages`). It ends when its standard input is closed, which also happens when the broker dies.

`replication.cleaning_process` starts it for each pass of compaction.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import Final

from millpond_broker.platforms import lower_priority

URGENT: Final = "--urgent"
"""The flag that makes the process keep the broker's priority. At the lowest priority, a busy machine would
take minutes to free a full disk.
"""


def _exit_with_broker() -> None:
    """End this process when the broker closes its standard input."""
    while os.read(sys.stdin.fileno(), 1):
        pass
    os._exit(1)


def main() -> None:
    """Read one compaction job from standard input, run it, and write its results."""
    if URGENT not in sys.argv:
        lower_priority()
    # Importing takes a tenth of a second of CPU time, so it too runs at the low priority.
    from millpond_broker.storage.throttled_cleaning import clean_throttled  # noqa: PLC0415 - see above

    job = sys.stdin.buffer.readline()
    threading.Thread(target=_exit_with_broker, daemon=True).start()
    for line in clean_throttled(job):
        sys.stdout.buffer.write(line)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
