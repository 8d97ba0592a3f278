"""Declaring bulk tasks, and what their functions may do (rule J16)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from msgspec import Raw, json, structs

from millpond.tasks import App, InvalidArguments, Snooze, current
from millpond.tasks.task import declaration_of
from millpond.wire.errors import InvalidConfig


@dataclass
class Row:
    tenant: str


@pytest.fixture
def app(millpond_tasks):
    return App("bulk")


def rows(items: Sequence[Row]) -> Sequence[Row | Exception]:
    return items


def test_callers_see_a_task_with_one_item(app):
    task = app.bulk_task(unique="{tenant}", fair="{items.tenant}")(rows)
    plain = app.task(name="plain")(one_row)
    declared = declaration_of(task)
    assert (declared.unique, declared.fair) == ("{items.tenant}", "{items.tenant}")
    assert declared.parameters == plain.info.parameters
    assert json.decode(task.signature.schema()) == json.decode(plain.signature.schema())
    assert task.enqueue(Row("a")).id == task.enqueue(Row("a")).id
    assert task.enqueue(Row("b")).result() == Row("b")
    assert task([Row("c")]) == [Row("c")]
    with pytest.raises(InvalidArguments):
        task.enqueue([Row("a")])
    with pytest.raises(InvalidArguments, match="no field 'tennant'"):
        app.bulk_task(name="typo", by="{tennant}")(rows).enqueue(Row("a"))


def one_row(items: Row) -> Row:
    return items


@pytest.mark.parametrize(
    "options",
    [
        {"size": 0},
        {"size": 1001},
        {"size": True},
        {"wait": -1},
        {"wait": 3601},
        {"by": "tenant"},
        {"by": "{"},
    ],
)
def test_a_bad_option_is_refused(app, options):
    with pytest.raises(InvalidConfig, match=next(iter(options))):
        app.bulk_task(**options)(rows)


def test_a_bad_declaration_is_refused(app):
    for option in ("cron", "every", "graceful_cancel"):
        with pytest.raises(TypeError, match=f"no option '{option}'"):
            app.bulk_task(**{option: 1})(rows)
    for function in (lambda: 1, lambda _a, _b: 1, lambda *_items: 1, lambda _items=(): 1):
        with pytest.raises(TypeError, match="one positional parameter"):
            app.bulk_task(function)
    with pytest.raises(TypeError, match="must be a list"):
        app.bulk_task(one_row).enqueue(Row("a"))


@pytest.mark.parametrize(
    "use",
    [
        lambda job: job.step("a", int),
        lambda job: job.using(retries=1).step("a", int),
        lambda job: job.sleep("a", 1),
        lambda job: job.emit("word"),
        lambda job: job.progress(1),
        lambda job: job.id,
    ],
)
def test_what_belongs_to_one_job_fails_it_without_retries(app, millpond_tasks, use):
    app.bulk_task(name="uses")(lambda _items: [use(current())]).enqueue(1)
    (info,) = millpond_tasks.drain().failed
    assert info.state == "failed"
    assert "is for one job" in info.errors[0].message


@pytest.mark.parametrize("returned", [[], [1, 2, 3], "a", {0: 1}, None])
def test_a_result_that_is_no_list_of_the_right_length_fails_the_call(app, millpond_tasks, returned):
    @app.bulk_task
    def wrong(_items: list[int]) -> list[int]:
        return returned

    wrong.enqueue_many([(1,), (2,)])
    failed = millpond_tasks.drain().failed
    assert [(info.state, info.attempts) for info in failed] == [("retrying", 1)] * 2
    assert "bulk task" in failed[0].errors[0].message


def test_hooks_surround_a_call_and_a_snooze_is_not_halved(app, millpond_tasks):
    seen = []

    @app.around
    def hook(job):
        seen.append(job.id)
        yield

    @app.bulk_task
    def later(_items: list[int]) -> None:
        raise Snooze(5)

    jobs = [later.enqueue(number) for number in range(4)]
    millpond_tasks.drain()
    assert seen == [jobs[0].id]
    assert {job.info().state for job in jobs} == {"scheduled"}


def test_an_item_that_cannot_be_decoded_is_left_out_of_its_call(app):
    task = app.bulk_task(rows)
    prepared = task.prepare(Row("a"))
    bad = app.send(
        structs.replace(prepared, call=structs.replace(prepared.call, arguments=Raw(b'{"items":1}')))
    )
    assert task.enqueue(Row("b")).result() == Row("b")
    assert (bad.info().errors[0].type, bad.info().attempts) == ("InvalidArguments", 0)


@pytest.mark.parametrize(("retries", "calls_in_all"), [([600], 10), (0, 1)])
def test_an_outage_is_not_multiplied(millpond_tasks, retries, calls_in_all):
    calls = []

    @App("outage").bulk_task(retries=retries)
    def translate(texts: list[int]) -> None:
        calls.append(texts)
        raise ConnectionError

    batch = translate.enqueue_many([(number,) for number in range(64)])
    millpond_tasks.drain()
    assert len(calls) == calls_in_all
    assert {(job.info().attempts, job.info().state) for job in batch} == {
        (1, "retrying" if retries else "failed")
    }
