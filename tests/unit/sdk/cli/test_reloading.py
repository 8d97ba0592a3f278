"""The supervisor of `--reload`, with a command that exits immediately in place of a worker."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

SUPERVISE = "from millpond.cli.reloading import supervise; supervise(['--version'], 0)"


def test_only_source_files_cause_a_restart_and_a_busy_log_hides_nothing(tmp_path):
    project = tmp_path / ".tox" / "project"  # directories above the project do not matter
    others = [project / "env/lib/site-packages/a.py", project / ".cache/a.py", project / "node_modules/a.py"]
    for path in others:
        path.parent.mkdir(parents=True)
    stop = threading.Event()

    def write_log() -> None:
        while not stop.wait(0.02):
            (project / "worker.log").write_text("busy")

    with (
        ThreadPoolExecutor() as pool,
        subprocess.Popen([sys.executable, "-c", SUPERVISE], cwd=project, stderr=subprocess.PIPE) as process,
    ):
        pool.submit(write_log)
        try:
            assert b"waiting for a file to change" in pool.submit(process.stderr.readline).result(60)
            for path in [*others, project / "shop.py"]:
                path.touch()
            assert b"shop.py has changed" in pool.submit(process.stderr.readline).result(60)
        finally:
            stop.set()
            process.terminate()
