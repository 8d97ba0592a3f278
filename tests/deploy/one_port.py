"""Follows the quickstart through one mapped port of the containers of `make up NAMES=1`.

python -m tests.deploy.one_port HOST:PORT CONTAINER, where the container is the broker to kill.
"""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

from tests.integration.manual.quickstart import follow_quickstart


def main(address, victim):
    def kill(_index):
        status = [Path(sys.executable).with_name("millpond"), "cluster", "status", "-b", address]
        shown = subprocess.run(status, stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout
        print(shown)
        assert "cannot be reached" not in shown
        subprocess.run(["docker", "kill", victim], timeout=60, check=True)

    with TemporaryDirectory() as directory:
        follow_quickstart(SimpleNamespace(bootstrap=address, kill=kill), Path(directory))
    print(f"the quickstart works through {address}")


if __name__ == "__main__":
    main(*sys.argv[1:])
