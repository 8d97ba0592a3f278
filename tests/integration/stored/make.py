"""Makes the data directories beside this file, each with the code of the version that it belongs to: `python
-m tests.integration.stored.make`.

Run it for each new version of a format, and never again for earlier ones: that a directory was made long ago
is what it is good for. Those that exist stay as they are.
"""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[2]
VERSIONS: Final = {
    2: "aca6f84",
    3: "6069f6b",
    4: "00574bf",
    5: "c325af8",
    6: "2aa1131",
    7: "6532a6b3",
    8: "2c31163e",
    9: "20a5b580",
    10: "7646ad98",
    11: "49ae3d25",
}
"""A commit with each feature level: the last one, where there is a later level."""
KINDS: Final = ("broker", "queue")
"""Those that there is one of for each version. There is one `up`, of the first."""
EXPECTED: Final = "expected.json"


def make(kind: str, level: int, code: Path) -> None:
    """One directory, with what has to be found in it."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name) / "data"
        paths = os.pathsep.join(str(code / source) for source in ("client/src", "broker/src"))
        done = subprocess.run(
            [sys.executable, "-P", HERE / "fill.py", kind, directory],
            env={**os.environ, "PYTHONPATH": paths},
            capture_output=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr.decode()
        (directory / EXPECTED).write_text(json.dumps(json.loads(done.stdout), indent=1), encoding="utf-8")
        with tarfile.open(archive(kind, level), "w:xz") as files:
            files.add(directory, ".", filter=_plain)


def _plain(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Without who made it, and when, and without logs."""
    if entry.name.endswith(("/log", "/lock")):
        return None
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def archive(kind: str, level: int) -> Path:
    """Where it is."""
    return HERE / f"{kind}-{level}.tar.xz"


def main() -> None:
    for level, commit in VERSIONS.items():
        kinds = (*KINDS, "up") if level == min(VERSIONS) else KINDS
        missing = [kind for kind in kinds if not archive(kind, level).exists()]
        if not missing:
            continue
        source = subprocess.run(
            ["git", "archive", commit, "client/src", "broker/src"], cwd=ROOT, capture_output=True, check=True
        )
        with tempfile.TemporaryDirectory() as code:
            with tarfile.open(fileobj=io.BytesIO(source.stdout)) as files:
                files.extractall(code, filter="data")
            for kind in missing:
                make(kind, level, Path(code))
                print(archive(kind, level).name, archive(kind, level).stat().st_size, "bytes")


if __name__ == "__main__":
    main()
