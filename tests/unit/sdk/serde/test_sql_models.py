"""SQLModel classes with `table=True` are validated like other Pydantic models."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pydantic
import pytest
from msgspec import Raw

from millpond import Json, JsonUnion
from millpond.errors import InvalidRecord
from millpond.tasks._values.annotations import converter_of
from millpond.tasks._values.restoring import received_value, restored_value
from millpond.tasks._values.shape import decode_shape
from millpond.tasks._values.storing import sent_value, stored_value

sqlmodel = pytest.importorskip("sqlmodel")


class Loan(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    ends: date
    rate: Decimal = sqlmodel.Field(gt=0)


class InModel(pydantic.BaseModel):
    loan: Loan
    earlier: Loan | None = None


class InSqlModel(sqlmodel.SQLModel):
    loan: Loan


@dataclass
class InDataclass:
    loan: Loan


LOAN = b'{"ends":"2030-05-06","rate":"0.25"}'
VALUES = (date(2030, 5, 6), Decimal("0.25"))


@pytest.mark.parametrize(
    ("reader", "template", "loan_of"),
    [
        (Json(Loan), b"%s", lambda value: value),
        (JsonUnion(Loan | InModel, untagged=Loan), b"%s", lambda value: value),
        (Json(list[Loan]), b"[%s]", lambda value: value[0]),
        (Json(Loan | InModel), b"%s", lambda value: value),
        *((Json(it), b'{"loan":%s}', lambda value: value.loan) for it in (InModel, InSqlModel, InDataclass)),
    ],
)
def test_a_table_class_is_validated_at_any_depth(reader, template, loan_of):
    loan = loan_of(reader.decode(template % LOAN))
    assert (type(loan), loan.ends, loan.rate, loan.model_fields_set) == (Loan, *VALUES, {"ends", "rate"})
    for invalid in b"{}", LOAN.replace(b"0.25", b"-1"):
        with pytest.raises(ValueError, match="rate"):
            reader.decode(template % invalid)


def test_a_row_that_was_read_can_be_inserted_but_an_expired_one_cannot_be_sent():
    engine = sqlmodel.create_engine("sqlite://")
    Loan.__table__.create(engine)
    loan = Json(Loan).decode(LOAN)
    with sqlmodel.Session(engine) as session:
        session.add(loan)
        session.commit()
        with pytest.raises(InvalidRecord):
            Json(Loan).encode(loan)
        assert (loan.id, loan.ends, loan.rate) == (1, *VALUES)
    engine.dispose()


def test_arguments_and_step_results_keep_their_types():
    sent, converter = Loan(id=1, ends=VALUES[0], rate=VALUES[1]), converter_of(Loan)
    data, shape, _ = sent_value(sent, converter)
    assert received_value(converter.decode(data), shape, converter, is_strict=True) == sent
    stored = stored_value(sent)
    assert restored_value(Raw(stored.value), decode_shape(stored.shape)) == sent


class Payment(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    loan_id: int = sqlmodel.Field(foreign_key="loan.id")
    note: str = sqlmodel.Field(default=None, nullable=True)
    days: list[date] = sqlmodel.Field(sa_column=sqlmodel.Column(sqlmodel.JSON))


class InCents(sqlmodel.SQLModel, table=True):
    model_config = pydantic.ConfigDict(validate_assignment=True)
    id: int = sqlmodel.Field(primary_key=True)
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def from_euros(cls, euros: int) -> int:
        return 100 * euros


def test_a_row_can_be_sent_before_its_insert_and_keeps_json_columns_plain():
    json = Json(Payment)
    row = json.decode(b'{"id":null,"note":null,"days":["2030-05-06"]}')
    assert (row.id, row.loan_id, row.note, row.days) == (None, None, None, ["2030-05-06"])
    assert json.decode(json.encode(Payment(days=[]))).days == []
    for invalid in b'{"id":"x","days":[]}', b'{"days":["never"]}':
        with pytest.raises(pydantic.ValidationError):
            json.decode(invalid)


def test_a_table_that_validates_assignments_is_not_validated_twice():
    assert Json(InCents).decode(b'{"id":1,"cents":1}').cents == 100
