"""Makes the data directories beside this file, each with the code of the version that it belongs to: `python
-m tests.integration.stored.make`.

Run it for each release and each new version of a format. Directories that exist stay as they are: that they
were made long ago is what they are good for.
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

from tests.support.history import RELEASED, SOURCES, NoHistory, extract_source

HERE: Final = Path(__file__).parent
LEVELS: Final = {
    2: RELEASED[0],
    3: "6069f6b",
    4: "00574bf",
    5: "c325af8",
    6: "2aa1131",
    7: "6532a6b3",
    8: "2c31163e",
    9: "20a5b580",
    10: "7646ad98",
    11: "49ae3d25",
    12: "d6539890",
    13: "c0bb2319",
    14: "286e6d03",
    15: "d9c9be43",
    16: "db05031a",
}
"""A commit with each feature level: the last one, where there is a later level."""
RELEASES: Final = RELEASED[RELEASED.index("dcfd3290") :]
"""The releases that have archives of their own. For earlier ones, those of their feature levels stand in."""
VERSIONS: Final = {
    **{str(level): commit for level, commit in LEVELS.items()},
    **{release: release for release in RELEASES},
}
"""The commit for each name that archives have: a feature level, or a release."""
KINDS: Final = ("broker", "queue")
"""Those that there is one of for each version. There is one `up`, of the first."""
EXPECTED: Final = "expected.json"


def make(kind: str, version: str, code: Path) -> None:
    """One directory, with what has to be found in it."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name) / "data"
        paths = os.pathsep.join(str(code / source) for source in SOURCES)
        done = subprocess.run(
            [sys.executable, "-P", HERE / "fill.py", kind, directory],
            env={**os.environ, "PYTHONPATH": paths},
            capture_output=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr.decode()
        (directory / EXPECTED).write_text(json.dumps(json.loads(done.stdout), indent=1), encoding="utf-8")
        with tarfile.open(archive(kind, version), "w:xz") as files:
            files.add(directory, ".", filter=_plain)


def _plain(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Without who made it, and when, and without logs."""
    if entry.name.endswith(("/log", "/lock")):
        return None
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def archive(kind: str, version: str) -> Path:
    """Where it is."""
    return HERE / f"{kind}-{version}.tar.xz"


def main() -> None:
    for version, commit in VERSIONS.items():
        kinds = (*KINDS, "up") if commit == RELEASED[0] else KINDS
        missing = [kind for kind in kinds if not archive(kind, version).exists()]
        if not missing:
            continue
        with tempfile.TemporaryDirectory() as code:
            extract_source(commit, Path(code))
            for kind in missing:
                make(kind, version, Path(code))
                print(archive(kind, version).name, archive(kind, version).stat().st_size, "bytes")


if __name__ == "__main__":
    try:
        main()
    except NoHistory as missing:
        sys.exit(f"SKIPPED: an archive {missing}")
