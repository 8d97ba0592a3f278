"""Leaves the jobs of `legacy_shop.py` in a cluster and a directory, as releases before job owners store them.

`make.py` runs this with the code of such a release: `fill_unowned_jobs.py DIRECTORY`. It prints as JSON the
steps that have run.
"""

import json
import subprocess
import sys
from pathlib import Path

from millpond.testing import LocalCluster

SHOP = Path(__file__).parents[1] / "tasks" / "legacy_shop.py"


def leave_jobs(place):
    return json.loads(subprocess.check_output([sys.executable, "-P", SHOP, "shop", place, "leave"]))


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    with LocalCluster(data_dir=directory / "cluster") as cluster:
        charged = {"cluster": leave_jobs(cluster.bootstrap)}
    print(json.dumps(charged | {"directory": leave_jobs(directory / "app")}))
