"""Steps and tasks return pandas data frames and series."""

from collections import Counter
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from millpond.tasks import App, InvalidArguments, JobFailed, current
from millpond.tasks._values import classes, frames

pd = pytest.importorskip("pandas")


def sales():
    return pd.DataFrame(
        {
            "shop": ["a", None, "a"],
            "price": [0.1 + 0.2, float("nan"), float("inf")],
            "count": pd.array([2**62 + 1, None, 3], "Int64"),
            "small": pd.Series([1, 2, 3], dtype="uint8"),
            "paid": [True, False, True],
            "size": pd.Categorical(["s", "l", None], ["s", "l"], ordered=True),
            "at": pd.to_datetime(["2026-01-02 03:04:05.123456789", None, None], utc=True).tz_convert(
                "Asia/Tokyo"
            ),
            "took": pd.to_timedelta([1, None, 3], "s"),
            "tags": [["x"], ("y",), None],
            "mixed": [Decimal("1.10"), float("nan"), date(2026, 1, 2)],
        }
    )


def in_arrow():
    arrow = pytest.importorskip("pyarrow")
    columns = {
        "number": [1, None, 2**62 + 1],
        "text": ["a", "b", None],
        "day": [date(2026, 1, 2), None, date(2026, 1, 3)],
        "at": arrow.array([1, None, 3], arrow.timestamp("ns", "UTC")),
        "price": [Decimal("1.10"), None, Decimal(2)],
        "tags": [["x"], [], None],
        "address": [{"zip": 1}, None, {"zip": 2}],
        "kind": arrow.array(["s", "l", "s"]).dictionary_encode(),
    }
    return arrow.table(columns).to_pandas(types_mapper=pd.ArrowDtype)


FRAMES = {
    "dtypes": sales,
    "filtered": lambda: sales().iloc[[2, 0, 1]],
    "no rows": lambda: sales().iloc[:0],
    "no columns": lambda: sales()[[]],
    "grouped": lambda: sales().groupby(["shop", "paid"]).agg({"small": ["min", "max"]}),
    "equal labels": lambda: pd.DataFrame([[1, "a"], [2, "b"]], index=[7, 7], columns=["x", "x"]),
    "series": lambda: pd.Series([1.5, 2.5], pd.date_range("2026-01-01", periods=2), name="level"),
    "by month": lambda: pd.Series([1, 2], pd.period_range("2026-01", periods=2, freq="M")),
    "months as columns": lambda: pd.DataFrame(
        [[1, 2]], columns=pd.period_range("2026Q1", periods=2, freq="Q")
    ),
    "periods": lambda: pd.DataFrame({"week": pd.PeriodIndex(["2026-01-05", None], freq="W")}),
    "bins": lambda: sales().assign(bin=pd.cut(sales()["small"], [1, 2, 10])),
    "by bin": lambda: pd.cut(pd.Series([1.5, 7]), [0, 5, 10]).value_counts(),
    "intervals": lambda: pd.DataFrame(
        {"span": pd.arrays.IntervalArray.from_tuples([(0.5, float("inf")), None], closed="left")},
        pd.interval_range(pd.Timestamp("2026-01-01", tz="Asia/Tokyo"), periods=2),
    ),
    "arrow": lambda: in_arrow().iloc[1:],
    "arrow index": lambda: in_arrow().set_index(["text", "day"]),
    "converted to arrow": lambda: sales().iloc[:, :8].convert_dtypes(dtype_backend="pyarrow"),
}


@pytest.fixture
def app(millpond_tasks):
    return App("frames")


@pytest.mark.parametrize("name", FRAMES)
def test_every_pass_gets_the_frame_that_the_step_has_returned(app, name):
    seen = []

    @app.task
    def report() -> None:
        seen.append(current().step("load", lambda: ({"frame": FRAMES[name]()}, 1))[0]["frame"])
        current().sleep("nap", 60)

    report.enqueue().result()
    sent = FRAMES[name]()
    assert_equal = pd.testing.assert_frame_equal if sent.ndim > 1 else pd.testing.assert_series_equal
    assert len(seen) == 2
    for frame in seen:
        assert_equal(frame, sent, check_exact=True)
        assert frame.to_csv() == sent.to_csv()


def test_steps_pass_a_frame_on_and_change_it(app):
    def extract() -> pd.DataFrame:
        return pd.DataFrame({"price": [10, None, 30]})

    def transform(frame: pd.DataFrame) -> pd.DataFrame:
        frame["tax"] = frame["price"] / 10
        return frame

    @app.task
    def load() -> list[float]:
        frame = current().step("transform", transform, current().step("extract", extract))
        current().sleep("nap", 60)
        return frame.dropna()["tax"].tolist()

    assert load.enqueue().result() == [1, 3]


@pytest.mark.parametrize(
    "make",
    [lambda: pd.DataFrame({"cell": [object()]}), lambda: sales().set_flags(allows_duplicate_labels=False)],
)
def test_a_frame_that_would_change_stops_only_the_job_that_uses_it(app, make):
    @app.task
    def count(is_used: bool) -> int:
        frame = current().step("load", make)
        return len(frame) if is_used else 0

    assert count.enqueue(False).result() == 0
    with pytest.raises(JobFailed) as failure:
        count.enqueue(True).result()
    assert failure.value.type == "InvalidRecord"


@pytest.mark.parametrize("in_step", [True, False])
def test_frames_that_cannot_fit_are_rejected_before_they_are_encoded(app, monkeypatch, in_step):
    encoded = []
    monkeypatch.setattr(classes, "frame_parts", encoded.append)

    def load() -> dict[str, Any]:
        return {"rows": pd.DataFrame({"number": range(5_000_000)})}

    @app.task
    def report():
        return len(current().step("load", load)) if in_step else load()

    with pytest.raises(JobFailed, match=r"\(5000000, 1\)") as failure:
        report.enqueue().result()
    assert (failure.value.type, encoded) == ("InvalidRecord", [])


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (lambda: pd.Series([pd.Interval(0, 1), 1]), "Interval"),
        (lambda: pd.Series(pd.arrays.SparseArray([1, 7], fill_value=7)), "Sparse"),
    ],
)
def test_the_error_names_the_type_that_cannot_be_stored(app, make, name):
    @app.task
    def report() -> int:
        return len(current().step("load", make))

    with pytest.raises(JobFailed) as failure:
        report.enqueue().result()
    assert name in failure.value.message


def test_a_sender_cannot_pass_a_frame(app):
    @app.task
    def take(value) -> None: ...

    with pytest.raises(InvalidArguments):
        take.enqueue(sales())


def test_a_task_returns_a_frame_and_the_jobs_that_it_has_enqueued(app):
    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.task
    def start():
        return double.enqueue(1)

    @app.task
    def start_many() -> dict[str, Any]:
        return {"batch": double.enqueue_many([(2,), (3,)]), "frame": sales()}

    @app.task
    def misdeclared() -> list[Any]:
        return double.enqueue(1)

    assert start.enqueue().result().result() == 2
    started = start_many.enqueue().result()
    assert started["batch"].results() == [4, 6]
    pd.testing.assert_frame_equal(started["frame"], sales(), check_exact=True)
    with pytest.raises(JobFailed) as failure:
        misdeclared.enqueue().result()
    assert failure.value.type == "InvalidRecord"


def test_arrow_columns_that_feature_level_28_can_read_are_stored_as_cells():
    arrow = pytest.importorskip("pyarrow")
    times = [arrow.timestamp("us"), arrow.timestamp("ns", "UTC"), arrow.duration("us"), arrow.date32()]
    columns = {str(kind): arrow.array([1000, None], kind) for kind in times}
    columns["text"] = arrow.array(["a", None], arrow.large_string())
    parts = frames.frame_parts(arrow.table(columns).to_pandas(types_mapper=pd.ArrowDtype))
    assert [set(column) for column in parts["data"]] == [{"dtype", "cells"}] * len(columns)


def latest() -> dict[datetime, datetime | None]:
    return {pd.Timestamp("2026-01-31"): pd.NaT, pd.Timestamp("2026-02-28"): pd.Timestamp("2026-03-01")}


SCALARS = [
    pd.Timestamp("2026-01-31").as_unit("s"),
    pd.Timestamp("2026-10-25 02:30:00.000000123+01:00").tz_convert(ZoneInfo("Europe/Berlin")),
    pd.Timedelta("1D"),
    -pd.Timedelta(days=99_999, nanoseconds=1001),
    pd.NaT,
    pd.Period("2026Q1", "Q-MAR"),
    pd.Series([1.0, 2.0], pd.period_range("2026-01", periods=2, freq="M")).to_dict(),
    Counter({pd.Timestamp("2026-01-31"): 2, "other": 1}),
]


@pytest.mark.parametrize("function", [latest, *(lambda it=it: it for it in SCALARS), lambda: SCALARS])
def test_a_scalar_of_pandas_keeps_its_type_as_a_value_and_as_a_key(app, function):
    def described(value):
        return repr((value, getattr(value, "unit", None)))

    @app.task
    def body():
        return described(current().step("value", function))

    assert body.enqueue().result() == described(function())
