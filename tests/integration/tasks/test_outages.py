"""Workers while the cluster, or what their jobs call, is away."""

from __future__ import annotations


def test_jobs_that_fail_together_return_apart_and_never_early(real):
    @real.app.task(retries=[10_000])
    def call() -> None:
        raise ConnectionError

    jobs = call.enqueue_many([()] * 40).jobs
    real.start()
    infos = [real.until_state(job, "retrying") for job in jobs]
    waits = sorted((each.due_at - each.errors[0].at).total_seconds() for each in infos)
    assert 9999 < waits[0] < 10_900 < 11_100 < waits[-1] < 12_100
