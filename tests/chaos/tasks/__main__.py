"""Tasks under kills of their workers, callers and brokers: `make task-kills MINUTES=n SEED=n`.

`app.py` has the tasks, `caller.py` enqueues them, `run.py` kills, and `judge.py` reads the file of
`evidence.py` in the end. A run that fails keeps that file and the logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from tests.chaos.tasks.run import prove
from tests.support.results import print_result


def main() -> int:
    """Run, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="task-kills-"))
    wrong, counts = prove(directory, given.minutes * 60, given.seed)
    if wrong:
        print(*wrong[:20], f"{len(wrong)} faults; the evidence and the logs are in {directory}", sep="\n")
    else:
        shutil.rmtree(directory)
    facts = ", ".join(f"{count} {what}" for what, count in counts.items())
    print_result(
        f"task-kills MINUTES={given.minutes:g} SEED={given.seed} {'FAILED' if wrong else 'clean'}: {facts}"
    )
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
