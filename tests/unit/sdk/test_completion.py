"""Editors that use Jedi complete the objects of a `with` block."""

import pytest

jedi = pytest.importorskip("jedi", reason="only the `dev` extra has it")

SYNC = "import millpond.sync\nwith millpond.sync.connect() as c, {} as it:\n    {}"
ASYNCIO = "import millpond\nasync def main():\n  async with millpond.connect() as c, {} as it:\n    {}"


@pytest.mark.parametrize("program", [SYNC, ASYNCIO], ids=["sync", "asyncio"])
@pytest.mark.parametrize(
    ("opened", "typed", "wanted"),
    [
        ("c.producer()", "c.", "consumer"),
        ("c.producer()", "it.", "send_many"),
        ("c.consumer('a')", "it.", "seek"),
        ("c.worker('a', group='b')", "it.", "troubles"),
        ("c.table('a')", "it.", "catch_up"),
    ],
)
def test_jedi_offers_the_methods(program, opened, typed, wanted, *, tmp_path, monkeypatch):
    monkeypatch.setattr(jedi.settings, "cache_directory", str(tmp_path))
    script = jedi.Script(program.format(opened, typed), environment=jedi.InterpreterEnvironment())
    assert wanted in {each.name for each in script.complete()}
