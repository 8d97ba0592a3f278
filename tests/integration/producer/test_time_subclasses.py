"""The time classes of pendulum and pandas work wherever their base classes do."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pandas as pd
import pendulum
import pydantic
import pytest

from millpond import Json, Plain, SerdeContext, embedded
from millpond.errors import InvalidRecord
from millpond.serde import Avro, JsonSchema
from millpond.tasks import App, current

PARIS = ZoneInfo("Europe/Paris")
REPEATED_HOUR = datetime(2023, 10, 29, 2, 30, 0, 123456, PARIS, fold=1)
NEW_YEAR = pendulum.datetime(2024, 1, 1)
VALUES = [
    (pendulum.instance(REPEATED_HOUR), REPEATED_HOUR),
    (NEW_YEAR, datetime(2024, 1, 1, tzinfo=UTC)),
    (pendulum.parse("2024-01-01T02:00+02:00"), datetime.fromisoformat("2024-01-01T02:00+02:00")),
    (pendulum.naive(2024, 1, 1), datetime.fromisoformat("2024-01-01")),
    (pendulum.date(2024, 2, 29), date(2024, 2, 29)),
    (pendulum.time(1, 2, 3, 4), time(1, 2, 3, 4)),
    (pendulum.duration(years=1, months=1, microseconds=5), timedelta(days=395, microseconds=5)),
    (NEW_YEAR - NEW_YEAR.add(months=1), timedelta(days=-31)),
    (pd.Timestamp("2023-10-29T01:30:00.123456Z").tz_convert(PARIS), REPEATED_HOUR),
    (pd.Timedelta(nanoseconds=1_500_000_000), timedelta(seconds=1.5)),
    (pd.NaT, None),
]
WITH_NANOSECONDS = [
    (pd.Timestamp("2023-10-29T01:30:00.123456789Z").tz_convert(PARIS), REPEATED_HOUR),
    (pd.Timedelta(nanoseconds=1_500_000_001), timedelta(seconds=1.5)),
]
each_value = pytest.mark.parametrize(("given", "plain"), VALUES, ids=repr)
each_library = pytest.mark.parametrize(
    ("to_time", "to_duration"),
    [(pendulum.instance, pendulum.Duration), (pd.Timestamp, pd.Timedelta)],
    ids=["pendulum", "pandas"],
)


def annotation_of(plain):
    return (datetime if plain is None else type(plain)) | None


def described(value):
    """Equality would ignore the class, and is always false between zones in a repeated hour."""
    return type(value), str(value)


@each_value
def test_a_value_is_written_like_its_base_class(given, plain):
    kind = annotation_of(plain)
    row = make_dataclass("Row", [("at", kind)])
    with_path = make_dataclass("WithPath", [("at", kind), ("path", Path)], frozen=True, slots=True)
    model = pydantic.create_model("Model", at=(list[kind], ...))
    for annotation, wrap in (
        (list[kind], lambda at: [at]),
        (row, row),
        (with_path, lambda at: with_path(at, Path("a"))),
        (model, lambda at: model(at=[at])),
        (list[model], lambda at: [model(at=[at])]),
    ):
        assert Json(annotation).encode(wrap(given)) == Json(annotation).encode(wrap(plain))


@pytest.mark.parametrize(("given", "plain"), VALUES[:-1], ids=repr)
def test_a_key_is_written_like_its_base_class(given, plain):
    kind = type(plain)
    assert Plain(kind).encode(given) == Plain(kind).encode(plain)
    assert Json(dict[kind, int]).encode({given: 1}) == Json(dict[kind, int]).encode({plain: 1})


@pytest.mark.parametrize("given", [given for given, _ in WITH_NANOSECONDS], ids=repr)
def test_a_value_with_nanoseconds_is_rejected(given):
    kind = datetime if isinstance(given, datetime) else timedelta
    model = pydantic.create_model("Model", at=(kind, ...))
    row = make_dataclass("Row", [("at", kind)])
    for annotation in (model, row, dict):
        with pytest.raises(InvalidRecord):
            Json(annotation).encode(annotation(at=given))
        Json(annotation).encode(annotation(at=given.as_unit("us")))


def test_avro_does_not_cut_a_time_to_its_date(sync_client, name):
    day, instant = {"type": "int", "logicalType": "date"}, {"type": "long", "logicalType": "timestamp-micros"}
    fields = [{"name": "day", "type": day}, {"name": "either", "type": [day, instant]}]
    avro = Avro(sync_client, {"type": "record", "name": "Row", "fields": fields}, register=True)
    context, noon = SerdeContext(name, "value"), datetime(2024, 1, 1, 12, tzinfo=UTC)
    for midnight in (noon.date(), pd.Timestamp("2024-01-01")):
        data = avro.encode({"day": midnight, "either": noon}, context)
        assert avro.decode(data, context) == {"day": noon.date(), "either": noon}
    with pytest.raises(InvalidRecord):
        avro.encode({"day": noon, "either": noon}, context)


@dataclass
class Reading:
    at: datetime | None


def test_schemas_accept_the_times(sync_client, name):
    field = {"name": "at", "type": ["null", {"type": "long", "logicalType": "timestamp-micros"}]}
    for number, (serde, schema, wrap) in enumerate(
        [
            (Avro, {"type": "record", "name": "Row", "fields": [field]}, lambda at: {"at": at}),
            (Avro, Reading, Reading),
            (JsonSchema, Reading, Reading),
        ]
    ):
        encode = serde(sync_client, schema, register=True).encode
        context = SerdeContext(f"{name}-{number}", "value")
        for given, plain in VALUES:
            if isinstance(given, datetime):
                assert encode(wrap(given), context) == encode(wrap(plain), context)


class Window(pydantic.BaseModel):
    ends: list[datetime | None]


@pytest.mark.parametrize(("given", "plain"), [*VALUES, *WITH_NANOSECONDS], ids=repr)
@pytest.mark.usefixtures("millpond_tasks")
def test_tasks_get_the_base_class_and_a_step_keeps_those_of_pandas(given, plain):
    app = App("times")
    seen = []

    def typed(at):
        seen.append(at)
        return given

    typed.__annotations__ = {"at": annotation_of(plain), "return": annotation_of(plain)}
    typed = app.task(typed, name="typed")

    @app.task
    def untyped(at):
        stored = current().step("read", lambda: {"at": given})
        current().sleep("wait", pendulum.duration(seconds=1))
        seen.extend([at, stored["at"]])
        current().emit(given)

    seen.append(typed.enqueue(given).result())
    untyped.enqueue(given).result()
    of_step = given if type(given).__module__.startswith("pandas") else plain
    assert list(map(described, seen)) == [described(plain)] * 3 + [described(of_step)]


@pytest.mark.usefixtures("millpond_tasks")
def test_a_model_with_nat_or_nanoseconds_is_an_argument_and_a_result():
    app = App("times")

    @app.task
    def echo(window: Window) -> Window:
        return current().step("copy", lambda: Window(ends=[*window.ends, pd.NaT]))

    result = echo.enqueue(Window(ends=[pd.NaT, pd.Timestamp(1001, tz=UTC)])).result()
    assert result.ends == [None, datetime(1970, 1, 1, 0, 0, 0, 1, UTC), None]


@each_library
@pytest.mark.usefixtures("millpond_tasks")
def test_task_options_accept_the_times(to_time, to_duration):
    app = App("times")
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    week = to_duration(weeks=1)

    @app.task(time_limit=to_duration(minutes=1), retries=[to_duration(seconds=1)])
    def wait() -> int:
        current().sleep("until", to_time(due + timedelta(days=1)))
        return 1

    assert wait.using(at=to_time(due), ttl=to_duration(days=3)).enqueue().result(week) == 1
    assert wait.using(delay=to_duration(hours=1)).enqueue().result(week) == 1


@each_library
def test_client_options_accept_the_times(sync_client, name, to_time, to_duration):
    admin = sync_client.admin
    now = datetime.now(PARIS).replace(microsecond=0)
    times = [now + timedelta(seconds=seconds) for seconds in range(4)]
    given = list(map(to_time, times))
    minute = to_duration(minutes=1)
    admin.create_topic(name, partitions=1, timeout=minute)
    with sync_client.producer(delivery_timeout=minute) as producer:
        producer.send(name, b"0", timestamp=given[0], timeout=minute)
        producer.send_many(name, [b"1", b"2"], timestamps=given[1:3])
        producer.send_many(name, [b"3"], timestamps=given[3])
        due = now + timedelta(days=1)
        assert producer.schedule(name, b"", at=to_time(due), ttl=minute).at == due.astimezone(UTC)
        assert producer.schedule(name, b"", delay=to_duration(days=2)).at > due
        assert producer.schedule(name, b"", id=name, every=to_duration(days=3650)).at > now
    with sync_client.consumer(name, start=given[1], stop=given[3]) as consumer:
        assert [record.datetime for record in consumer] == [at.astimezone(UTC) for at in times[1:3]]
    with sync_client.consumer(name) as consumer:
        consumer.seek(name, 0, timestamp=given[2])
        assert consumer.poll(timeout=minute)[0].offset == 2
    assert list(admin.list_offsets(name, at=given[2]).values()) == [2]
    with sync_client.consumer(name, group=name, stop="end") as consumer:
        list(consumer)
    admin.reset_offsets(name, name, to=given[3])
    assert [each.committed for each in admin.describe_group(name).offsets] == [3]
    admin.trim_topic(name, before=given[1])
    assert list(admin.list_offsets(name, at="beginning").values()) == [1]


@each_library
def test_the_embedded_queue_accepts_the_times(tmp_path, to_time, to_duration):
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    with embedded.open(tmp_path / "queue") as queue:
        queue.produce(None, b"now", ttl=to_duration(hours=1))
        queue.schedule(None, b"later", at=to_time(due), id="later")
        assert queue.find_scheduled("later").at == due
        assert list(queue.consume("early", stop=to_time(due - timedelta(days=2)))) == []


def test_nat_is_rejected_where_a_time_is_required(sync_client, name):
    sync_client.admin.create_topic(name, partitions=1)
    with sync_client.producer() as producer:
        for error, use in (
            (ValueError, lambda: producer.send(name, b"", timestamp=pd.NaT)),
            (ValueError, lambda: producer.send_many(name, [b""], timestamps=pd.Series([pd.NaT]))),
            (ValueError, lambda: producer.schedule(name, b"", at=pd.NaT)),
            (ValueError, lambda: sync_client.consumer(name, start=pd.NaT)),
            (ValueError, lambda: sync_client.consumer(name, stop=pd.NaT)),
            (ValueError, lambda: sync_client.admin.list_offsets(name, at=pd.NaT)),
            (ValueError, lambda: sync_client.admin.trim_topic(name, before=pd.NaT)),
            (TypeError, lambda: producer.schedule(name, b"", delay=pd.NaT)),
            (TypeError, lambda: producer.send(name, b"", ttl=pd.NaT)),
            (TypeError, lambda: sync_client.admin.list_offsets(name, timeout=pd.NaT)),
            (InvalidRecord, lambda: Json(list[datetime]).encode([pd.NaT])),
        ):
            with pytest.raises(error):
                use()
    assert Json(dict[str, Any]).encode({"at": pd.NaT}) == b'{"at":null}'
