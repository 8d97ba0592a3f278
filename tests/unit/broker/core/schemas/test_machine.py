"""What becomes of requests to the schema registry, and that its log makes the same state again."""

from __future__ import annotations

import json

import pytest

from millpond.wire.errors import InvalidRequest, InvalidSchema, MillpondError, SchemaProtected, UnknownSchema
from millpond.wire.schemas.framing import ID_MAX
from millpond_broker.core.schemas.events import CODEC
from millpond_broker.core.schemas.machine import Configure, Delete, Read, Register, SchemaMachine
from millpond_broker.core.schemas.state import Basis, Reference, Schema

ONE, TWO = Schema("JSON", "{}"), Schema("JSON", "true")


class Registry:
    """A machine whose events are stored as a coordinator stores them."""

    def __init__(self) -> None:
        self.machine = SchemaMachine()
        self.log: list[bytes] = []

    def ask(self, request):
        decision = self.machine.decide(request, 0)
        if isinstance(decision.reply, MillpondError):
            assert not decision.events
            raise decision.reply
        for event in decision.events:
            self.log.append(CODEC.encode(event))
            self.machine.apply(event)
        return decision.reply

    def register(self, subject, schema, **more):
        basis = self.ask(Read(lambda schemas: schemas.basis(subject)))
        return self.ask(Register(subject, schema, basis, **more))

    def state(self, machine=None):
        return [CODEC.encode(event) for event in (machine or self.machine).snapshot()]


@pytest.fixture
def registry():
    found = Registry()
    yield found
    for events in (found.log, found.state()):
        again = SchemaMachine()
        for event in events:
            again.apply(CODEC.decode(event))
        assert found.state(again) == found.state()
        assert again.state.size_bytes == found.machine.state.size_bytes


def test_the_same_schema_has_one_id(registry):
    first = registry.register("a", ONE)
    assert registry.register("a", ONE) == first
    assert registry.register("b", ONE).id == first.id
    second = registry.register("a", TWO)
    assert (second.version, second.id) == (2, first.id + 1)


LINE = {"type": "fixed", "name": "Line", "size": 1}
FIELDS = [
    {"name": "a", "type": "double", "default": 1},
    {"name": "b", "type": LINE},
    {"name": "c", "type": "Line"},
]
SAVED = {"namespace": "shop", "type": "record", "name": "User", "aliases": ["Old"], "fields": FIELDS}
PRINTED = {
    "type": "record",
    "name": "shop.User",
    "fields": [
        {"default": 1.0, "name": "a", "type": {"type": "double"}, "order": "ascending"},
        {"name": "b", "type": LINE | {"namespace": "shop"}, "aliases": []},
        {"name": "c", "type": "shop.Line", "doc": None},
    ],
    "aliases": ["shop.Old"],
}


def avro(document):
    return Schema("AVRO", json.dumps(document))


def test_another_spelling_is_the_same_schema(registry):
    first = registry.register("a", avro(SAVED))
    assert registry.register("a", avro(PRINTED)) == first
    assert registry.register("b", avro(PRINTED)) == first._replace(subject="b")
    for change in ({"doc": "A user."}, {"namespace": "other"}, {"fields": FIELDS[1:] + FIELDS[:1]}):
        assert registry.register("a", avro(SAVED | change)).id != first.id
    titled = registry.register("c", Schema("JSON", '{"title":"C","type":"object"}'))
    assert registry.register("c", Schema("JSON", '{"type":"object","title":"C"}')) == titled


def test_spellings_that_have_ids_of_their_own_keep_them(registry):
    registry.ask(Configure("a", None, "IMPORT", force=False))
    for number, document in enumerate((SAVED, PRINTED), 1):
        registry.register("a", avro(document), id=number)
    registry.ask(Configure("a", None, "", force=False))
    assert [registry.register("a", avro(document)).id for document in (SAVED, PRINTED)] == [1, 2]
    for permanent in (False, True):
        registry.ask(Delete("a", 1, permanent))
    assert registry.register("b", avro(SAVED)).id == 2


def test_a_registration_that_rests_on_what_has_changed_does_nothing(registry):
    """Rule C1."""
    before = registry.ask(Read(lambda schemas: schemas.basis("a")))
    registry.register("a", ONE)
    assert registry.ask(Register("a", TWO, before)) is None
    assert registry.ask(Register("a", ONE, Basis("", ()))).version == 1  # it is there: nothing rests on it


def test_ids_are_never_used_again(registry):
    gone = registry.register("a", ONE).id
    for permanent in (False, True):
        assert registry.ask(Delete("a", None, permanent)) == (1,)
    with pytest.raises(UnknownSchema):
        registry.ask(Read(lambda schemas: schemas.schema(gone)))
    assert registry.register("a", ONE).id == gone + 1


def test_what_was_deleted_is_read_by_its_id_until_that_is_permanent(registry):
    found = registry.register("a", ONE)
    with pytest.raises(SchemaProtected, match="must be deleted"):
        registry.ask(Delete("a", 1, permanent=True))
    registry.ask(Delete("a", 0, permanent=False))
    assert registry.ask(Read(lambda schemas: schemas.schema(found.id))) == ONE
    with pytest.raises(UnknownSchema, match="no subject 'a'"):
        registry.ask(Read(lambda schemas: schemas.version("a", 0)))
    assert registry.register("a", ONE) == found._replace(version=2)


def test_schemas_that_others_use_stay(registry):
    registry.register("a", ONE)
    user = Schema("JSON", '{"$ref":"a"}', (Reference("a", "a", 1),))
    registry.register("b", user)
    with pytest.raises(SchemaProtected, match="version 1 of subject 'b' uses it"):
        registry.ask(Delete("a", None, permanent=False))
    registry.ask(Delete("b", None, permanent=False))
    assert registry.ask(Delete("a", None, permanent=False)) == (1,)


def test_a_schema_cannot_use_what_is_not_there_yet_and_so_never_itself(registry):
    with pytest.raises(InvalidSchema, match="refers to a schema that does not exist"):
        registry.register("a", Schema("JSON", "{}", (Reference("a", "a", 1),)))


def test_a_deleted_version_that_is_imported_again_counts_once(registry):
    found = registry.register("a", ONE)
    registry.ask(Delete("a", None, permanent=False))
    registry.ask(Configure("a", None, "IMPORT", force=True))
    registry.register("a", ONE, id=found.id, version=found.version)
    registry.ask(Configure("a", None, "", force=False))
    for permanent in (False, True):
        registry.ask(Delete("a", None, permanent))
    assert not registry.machine.state.has(found.id)


def test_ids_end(registry):
    registry.ask(Configure("a", None, "IMPORT", force=False))
    registry.register("a", ONE, id=ID_MAX)
    with pytest.raises(InvalidSchema, match="no id left"):
        registry.register("b", TWO)


@pytest.mark.simulations
def test_a_thousand_versions(registry):
    registry.ask(Configure("a", "NONE", None, force=False))
    for number in range(1000):
        assert registry.register("a", Schema("JSON", f'{{"title":"{number}"}}')).version == number + 1
    registry.ask(Configure("a", "FULL_TRANSITIVE", None, force=False))
    assert len(registry.ask(Read(lambda schemas: schemas.basis("a"))).versions) == 1000


def test_modes(registry):
    registry.register("a", ONE)
    registry.ask(Configure("a", None, "READONLY", force=False))
    for request in (Register("a", TWO, Basis("", ())), Delete("a", None, permanent=False)):
        with pytest.raises(SchemaProtected, match="read-only"):
            registry.ask(request)
    registry.ask(Configure("a", None, "", force=False))
    with pytest.raises(SchemaProtected, match="not in mode IMPORT"):
        registry.register("a", TWO, id=9)
    with pytest.raises(SchemaProtected, match="schemas exist already"):
        registry.ask(Configure("a", None, "IMPORT", force=False))
    registry.ask(Configure("a", None, "IMPORT", force=True))
    found = registry.register("a", TWO, id=9, version=5)
    assert (found.id, found.version) == (9, 5)
    with pytest.raises(SchemaProtected, match="already has a different schema"):
        registry.register("a", ONE, id=9)
    registry.ask(Configure("a", None, "", force=False))
    assert registry.register("a", Schema("JSON", "false")).id == 10


def test_new_versions_are_compared_as_the_settings_say(registry):
    for schema in (ONE, TWO):
        registry.register("a", schema)

    def compared(level):
        registry.ask(Configure("a", level, None, force=False))
        basis = registry.ask(Read(lambda schemas: schemas.basis("a")))
        return [found.version for found in basis.versions]

    assert compared("") == compared("FULL") == [2]
    assert compared("FORWARD_TRANSITIVE") == [1, 2]
    assert compared("NONE") == []
    with pytest.raises(InvalidRequest):
        compared("SOMEWHAT")
    registry.ask(Configure("", "NONE", None, force=False))
    assert compared("") == []
