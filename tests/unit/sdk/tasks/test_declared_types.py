"""The schema that a worker declares refuses wrong types, and nothing that the worker would take."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from unittest.mock import patch
from uuid import UUID

import attrs
import jsonschema_rs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from millpond._jobs.call import encode
from millpond.errors import InvalidArguments
from millpond.tasks import App
from millpond.tasks._declared_types import _Builder
from millpond.tasks._rules.schemas import check_types
from millpond.tasks.task import declaration_of

T = TypeVar("T")


class Colour(enum.Enum):
    RED = "1"


@dataclass
class Tree:
    a: int = 0
    b: "list[Tree]" = field(default_factory=list)


class Renamed(msgspec.Struct, rename={"x": "a", "a": "b"}):
    x: str = ""
    a: int = 0


class Cat(msgspec.Struct, tag="1", tag_field="b"):
    a: int = 0


class Dog(msgspec.Struct, tag="one", tag_field="b"):
    a: str = ""


class Row(msgspec.Struct, array_like=True):
    a: int = 0


class Pair(NamedTuple):
    a: int


class Typed(TypedDict, total=False):
    a: Decimal


@attrs.define
class Box(Generic[T]):
    a: T


class Model(pydantic.BaseModel):
    a: int = 0
    b: "list[Model] | None" = None


class Named(pydantic.BaseModel):
    a: str = ""
    b: datetime | None = None


class Coercing(pydantic.BaseModel, coerce_numbers_to_str=True):
    a: str = ""
    b: Named | None = None


class Aliased(pydantic.BaseModel):
    a: list[int] = pydantic.Field([], alias="b")
    b: str = pydantic.Field("", validation_alias=pydantic.AliasPath("a", 0))


class ByName(pydantic.BaseModel, validate_by_alias=False, validate_by_name=True):
    a: str = pydantic.Field("", alias="b")


class Converting(pydantic.BaseModel):
    a: Annotated[list[str], pydantic.BeforeValidator(lambda value: [str(value)])] = []
    b: list[pydantic.OnErrorOmit[int]] = []


class Wrapping(pydantic.BaseModel):
    a: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def wrap(cls, value):
        return {"a": str(value)}


class Checked(pydantic.BaseModel):
    a: str = ""
    b: "Checked | None" = None

    @pydantic.model_validator(mode="after")
    def check(self):
        return self


class Initialised(pydantic.BaseModel):
    a: str = ""

    def __init__(self, a=None, **_):
        super().__init__(a=str(a))


class Nested(pydantic.RootModel):
    root: "list[Nested] | int"


class Either(pydantic.BaseModel):
    a: list[Named] | list[list[int]] | Named | dict[str, list[int]] = []


class Containers(pydantic.BaseModel):
    a: Sequence[str] | None = None
    b: dict[pydantic.OnErrorOmit[int], tuple[str, ...]] = {}


class Holder(pydantic.BaseModel):
    a: Typed | bytes = b""
    b: Tree | tuple[str, Decimal] | None = None


@pydantic.dataclasses.dataclass
class Validated:
    a: tuple[str, ...] = ()


class Undefined(pydantic.BaseModel):
    a: "Missing"  # noqa: F821 - that is the point


ANNOTATIONS = [
    *(int, float, str, bool, bytes, None, Any, object, Decimal, UUID, date, timedelta, Colour),
    *(Literal["1", 1] | None, Annotated[int, msgspec.Meta(gt=0, description="a count")], int | str | None),
    *(list, dict, list[str], set[int], tuple[int, ...], tuple[str], dict[int, float], list[int] | Tree),
    *(Tree, Renamed, Cat | Dog, Row, Pair, Typed, Box[str], Box[list[int]] | None),
    *(Model, Named, Coercing, Aliased, ByName, Converting, Wrapping, Checked, Initialised, Nested, Either),
    *(Containers, Holder, Validated),
    *(list[Model], Named | None, dict[str, Wrapping], list[Undefined]),
]
SCALARS = [None, True, 1, 1.5, "1", "one", "", "2026-01-01", "PT1S", str(UUID(int=1))]


def around(values):
    return [[], {}, *([it] for it in values), *({key: it} for key in "ab1" for it in values)]


VALUES = [*SCALARS, *around([*SCALARS, *around([*SCALARS[:5], *around(SCALARS[:5])])])]


def task_of(annotation):
    def function(value): ...

    function.__annotations__ = {"value": annotation}
    return App("shop").task(function, name="take")


def refusal_of(check, *arguments):
    try:
        check(*arguments)
    except InvalidArguments as error:
        return error
    return None


@pytest.mark.parametrize("annotation", ANNOTATIONS, ids=str)
def test_what_a_caller_refuses_the_worker_refuses_too_and_so_does_a_validator_of_json_schema(annotation):
    declaration = declaration_of(task := task_of(annotation))
    validator = jsonschema_rs.Draft202012Validator(msgspec.json.decode(declaration.schemas[0]))
    for value in VALUES:
        arguments = encode({"value": value})
        is_refused = refusal_of(check_types, declaration, arguments) is not None
        assert not is_refused or refusal_of(task.signature.decode, arguments), value
        assert is_refused != validator.is_valid({"value": value}), value


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (int, "1", "expected integer, got string"),
        (int, 1.0, "expected integer, got number"),
        (Colour | None, 1, "expected null or string, got integer"),
        (list[str], None, "expected array, got null"),
        (dict[str, set[int]], {"k": [1, "2"]}, "expected integer, got string - at `$.k[1]`"),
        (Tree, {"b": [{"a": None}]}, "expected integer, got null - at `$.b[0].a`"),
        (Renamed, {"a": 1}, "expected string, got integer - at `$.a`"),
        (Box[str] | None, {"a": 1}, "expected string, got integer - at `$.a`"),
        (Model, {"b": [{"b": {}}]}, "expected array or null, got object - at `$.b[0].b`"),
        (list[Named], [{"a": 1}], "expected string, got integer - at `$[0].a`"),
        (Aliased, {"b": "1"}, "expected array, got string - at `$.b`"),
        (Checked, {"b": {"a": []}}, "expected string, got array - at `$.b.a`"),
        (Containers, {"a": "1"}, "expected array or null, got string - at `$.a`"),
        (Holder, {"b": {"b": None}}, "expected array, got null - at `$.b.b`"),
        (Validated, {"a": [1]}, "expected string, got integer - at `$.a[0]`"),
    ],
)
def test_a_wrong_type_is_refused_with_its_place(annotation, value, reason):
    error = refusal_of(check_types, declaration_of(task_of(annotation)), encode({"value": value}))
    assert (error.argument, error.reason) == ("value", reason)


@pytest.mark.parametrize(
    ("annotation", "value"), [(Colour, "blue"), (Box[str], {}), (Tree, {"new": 1}), (Named, {"new": 1})]
)
def test_what_the_next_release_may_add_is_not_refused(annotation, value):
    task, arguments = task_of(annotation), encode({"value": value})
    check_types(declaration_of(task), arguments)
    with pytest.raises(InvalidArguments):
        task.signature.decode(arguments, is_strict=True)


def test_a_deferred_model_is_not_built_by_its_declaration():
    class Deferred(pydantic.BaseModel, defer_build=True):
        a: int

    declaration_of(task_of(Deferred))
    assert not Deferred.__pydantic_complete__


def test_each_of_many_models_that_refer_to_each_other_is_visited_once():
    names, models = [f"Root{number}" for number in range(7)], {"pydantic": pydantic, "__name__": __name__}
    for name in names:
        exec(f"class {name}(pydantic.RootModel):\n root: 'int | list[{' | '.join(names)}]'", models)
    models["Root0"].model_rebuild(_types_namespace=models)
    with patch.object(_Builder, "_of_model", autospec=True, side_effect=_Builder._of_model) as visit:
        declaration_of(task_of(models["Root0"]))
    assert visit.call_count == len(names)
