"""An overlay behaves like a disk, and leaves the disk below it unchanged."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from millpond_broker.storage.overlay import Overlay
from tests.support.builders.storage import disk, everything

ROOT = Path("/")


def change(files, random):
    """Do one random operation. Return its result, or the number of its error."""
    path, other = (ROOT / random.choice("abc") for _ in range(2))
    kind = random.choice(("create", "write", "write", "write", "truncate", "read", "rename", "unlink"))
    position, data = random.randrange(40), random.randbytes(random.randrange(1, 20))
    try:
        if kind == "unlink":
            return files.unlink(path)
        if kind == "rename":
            return None if path == other else files.rename(path, other)
        with closing(files.open(path, create=kind == "create")) as file:
            if kind == "write":
                file.write_at(position, [data])
            elif kind == "truncate":
                file.truncate(position)
            return file.size(), file.read_at(position // 2, len(data))
    except OSError as error:
        return error.errno


@pytest.mark.parametrize("seed", range(20))
def test_it_shows_what_a_disk_would(seed):
    base = disk()
    random = Random(seed)
    for _ in range(30):
        change(base, random)
    overlay, model, operations = Overlay(base), base.clone(random), base.operations
    for step in range(60):
        assert change(overlay, Random(f"{seed} {step}")) == change(model, Random(f"{seed} {step}"))
        assert overlay.list(ROOT) == model.list(ROOT)
    assert everything(overlay, ROOT) == everything(model, ROOT)
    assert base.operations == operations
