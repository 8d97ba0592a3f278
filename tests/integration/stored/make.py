"""Makes the archives beside this file, each with the code of its release: `python -m
tests.integration.stored.make`.

Archives that exist stay as they are: that they were made long ago is what they are good for.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

from tests.support.history import LEGACY, RELEASED, ROOT, SOURCES, NoHistory, extract_source

HERE: Final = Path(__file__).parent
RELEASES_OF: Final = {
    "broker": RELEASED,
    "queue": RELEASED,
    "up": RELEASED[:1],
    "jobs": RELEASED[RELEASED.index("2e65ba788") :],
    "unowned-jobs": (LEGACY,),
    "backup": RELEASED[1:],  # the first release has no backups
}
"""The releases that have an archive of each kind."""
PROGRAMS: Final = {
    "jobs": [HERE / "fill_jobs.py"],
    "unowned-jobs": [HERE / "fill_unowned_jobs.py"],
    "backup": [HERE / "fill_backup.py"],
}
"""Where `fill.py` does not make the archive."""
EXPECTED: Final = "expected.json"
LEFT_OUT: Final = ("log", "lock", "holder", "broker.toml")
"""Files that a start writes anew, and that tell of the machine."""


def make(kind: str, release: str) -> None:
    """Make one archive, with what has to be found in it."""
    with tempfile.TemporaryDirectory() as name:
        code, directory = Path(name) / "code", Path(name) / "data"
        extract_source(release, code)
        program = PROGRAMS.get(kind, [HERE / "fill.py", kind])
        paths = [*(code / source for source in SOURCES), ROOT]
        printed = subprocess.check_output(
            [sys.executable, "-P", *program, directory],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))},
        )
        (directory / EXPECTED).write_text(json.dumps(json.loads(printed), indent=1), encoding="utf-8")
        with tarfile.open(archive(kind, release), "w:xz") as files:
            files.add(directory, ".", filter=_plain)


def _plain(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out who made it, and where."""
    if Path(entry.name).name in LEFT_OUT:
        return None
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def archive(kind: str, release: str) -> Path:
    """Where it is."""
    return HERE / f"{kind}-{release}.tar.xz"


def main() -> None:
    for kind, releases in RELEASES_OF.items():
        for release in releases:
            path = archive(kind, release)
            if not path.exists():
                make(kind, release)
                print(path.name, path.stat().st_size, "bytes")


if __name__ == "__main__":
    try:
        main()
    except NoHistory as missing:
        sys.exit(f"SKIPPED: an archive {missing}")
