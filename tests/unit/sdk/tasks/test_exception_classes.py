"""A replay tells exception classes with one name apart, or stops if its choice changes the body's path."""

import pytest

from millpond.tasks import App, current


def replayed(millpond_tasks, error, caught):
    def fail():
        raise error

    @App("classes").task(retries=0)
    def body() -> None:
        try:
            current().step("fail", fail)
        except* caught:
            current().sleep("pause", 60)
        current().step("next", int)

    job = body.enqueue()
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    return job.info()


@pytest.mark.parametrize("index", range(3))
def test_the_bases_decide_between_classes_with_one_name(millpond_tasks, index):
    name = f"Namesake{index}"
    base = type(name, (OSError,), {})
    kind = [base, type(name, (base,), {}), type(name, (ValueError,), {})][index]
    assert replayed(millpond_tasks, kind(), kind).state == "done"


@pytest.mark.parametrize("is_in_group", [False, True])
def test_identical_classes_stop_a_job_only_if_it_leaves_its_path(millpond_tasks, is_in_group):
    first, _second = (type("Twin", (OSError,), {}) for _ in range(2))
    error = ExceptionGroup("all", [first()]) if is_in_group else first()
    assert replayed(millpond_tasks, error, OSError).state == "done"
    stopped = replayed(millpond_tasks, error, first)
    assert "several classes have that name" in stopped.errors[-1].message
