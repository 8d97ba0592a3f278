"""An app's directory loses the arguments and results of its jobs when the manual says."""

import time
from contextlib import closing

from millpond.tasks import App
from millpond.tasks.backends import directory
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

DAY_NS = 86_400 * 10**9
SECRET = "PATIENT-17"


def holders_of_secret(path):
    found = set()
    for file in path.rglob("*"):
        try:
            if file.is_file() and SECRET.encode() in file.read_bytes():
                found.add(file.relative_to(path).parts[0] + "/" + file.parent.name.partition("-")[0])
        except FileNotFoundError:  # it was removed just now, perhaps for a copy
            found.add("changing")
    return found


def test_nothing_is_left_of_a_job_in_a_queue_that_is_no_longer_used(tmp_path, monkeypatch):
    with closing(App("shop", directory=tmp_path, timeout=WAIT_SECONDS)) as app:
        attempts = []

        @app.task(queue="once", keep=60, retries=[0.01])
        def look_up(patient: str) -> str:
            attempts.append(None)
            if len(attempts) == 1:
                raise LookupError(patient)
            return patient

        with working(app):
            assert look_up.using(delay=0.05).enqueue(SECRET).result(WAIT_SECONDS) == SECRET
    assert len(holders_of_secret(tmp_path)) == 4  # the status, the message, its delay and the reason

    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 8 * DAY_NS)
    monkeypatch.setattr(directory, "UNUSED_SECONDS", 0)
    monkeypatch.setattr("millpond.embedded.upkeep.COMPACTION_SECONDS", 0.05)
    monkeypatch.setattr("millpond_broker.storage.cleaning_planner.ERASURE_MS", 200)
    with closing(App("shop", directory=tmp_path, timeout=WAIT_SECONDS)) as app:
        app.task(name="other")(lambda: None).enqueue()
        block_until(lambda: not holders_of_secret(tmp_path))
