"""Fetches the console's libraries again, as `vendor/libraries.toml` lists them. Only this needs npm.

To upgrade a library, change its version there and run this. It prints the checksum of each file that has
changed, for you to put into the list.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

VENDOR = Path(__file__).parents[2] / "broker/src/millpond_gateway/http/static/vendor"


def main() -> int:
    """Write each listed file. Returns 1 if one has another checksum than the list says."""
    status = 0
    for name, library in tomllib.loads((VENDOR / "libraries.toml").read_text()).items():
        with tempfile.TemporaryDirectory() as work:
            command = ["npm", "pack", "--silent", "--ignore-scripts", f"{name}@{library['version']}"]
            subprocess.run(command, cwd=work, check=True, timeout=300)
            with tarfile.open(next(Path(work).glob("*.tgz"))) as package:
                for path, checksum in library["sha256"].items():
                    source = package.extractfile(f"package/{path}")
                    assert source is not None, f"{path} is not a file"
                    content = source.read()
                    (VENDOR / name).mkdir(exist_ok=True)
                    (VENDOR / name / Path(path).name).write_bytes(content)
                    if (found := hashlib.sha256(content).hexdigest()) != checksum:
                        print(f'{name} has changed: "{path}" = "{found}"')
                        status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
