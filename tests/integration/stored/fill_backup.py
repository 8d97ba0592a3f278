"""Backs up a broker that `fill.py` has filled.

`make.py` runs this with the code of a release: `fill_backup.py DIRECTORY`. It prints what `fill.py` prints.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from millpond.testing import LocalCluster

PYTHON = (sys.executable, "-P")

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        data = Path(name) / "data"
        subprocess.run([*PYTHON, Path(__file__).with_name("fill.py"), "broker", data], check=True)
        with LocalCluster(data_dir=data) as cluster:
            backup = ["-m", "millpond", "backup", Path(sys.argv[1]) / "backup", "-b", cluster.bootstrap]
            subprocess.run([*PYTHON, *backup], check=True, stdout=sys.stderr)
