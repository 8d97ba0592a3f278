"""Adjusts the paths in a configuration file of `millpond up` whose directory was copied or moved.

`millpond up` writes this layout:

    <directory>/secret, <directory>/certs
    <directory>/broker-N/broker.toml    refers to the others by absolute paths
    <directory>/broker-N/data

The paths in the file stay absolute, so that a broker of any version can read it. Without this module, a
broker that is started with the copy of a file would use the data directory of the original.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from millpond.wire.text_files import read_text

DATA_DIR: Final = "broker.data_dir"
SECRET_FILE: Final = "cluster.secret_file"  # noqa: S105 - the name of a setting
CERTIFICATE_FILES: Final = ("tls.certificate", "tls.key", "tls.peer_ca")

_HOME: Final = re.compile(r"broker-[1-9][0-9]*")
_DATA: Final = "data"
_IDENTITY: Final = "identity"
"""Every data directory that a broker has opened contains this file."""


def relocate_paths(path: Path, values: Mapping[str, object]) -> dict[str, object]:
    """Return the settings of the configuration file `path`, with paths adjusted to its location.

    If the file was copied or moved, the data directory, the secret and the certificates beside it replace the
    ones that it names; in all other cases the values are unchanged.
    """
    named = values.get(DATA_DIR)
    home = Path(os.path.abspath(path)).parent  # noqa: PTH100 - resolve() would follow symbolic links
    own = home / _DATA
    if not isinstance(named, str) or "\0" in named or not _is_copied_or_moved(path.name, Path(named), own):
        return dict(values)
    moved = {**values, DATA_DIR: str(own)}
    secret = values.get(SECRET_FILE)
    if _is_written_in(path, home) or (isinstance(secret, str) and Path(secret).parent == home.parent):
        # The file is still where it was written. So only the data directory was moved, to a disk that is not
        # mounted now.
        return dict(values)
    former = Path(named).parents[1]
    if isinstance(secret, str) and Path(secret).parent == former:
        moved[SECRET_FILE] = str(home.parent / Path(secret).name)
    for key in CERTIFICATE_FILES:
        path_there = values.get(key)
        if isinstance(path_there, str) and Path(path_there).parent.parent == former:
            moved[key] = str(home.parent / Path(path_there).parent.name / Path(path_there).name)
    return moved


def _is_copied_or_moved(file_name: str, named: Path, own: Path) -> bool:
    """Whether `own`, the data directory beside the configuration file, is a copy of the directory that the
    file names, or was moved from there.

    False if `named` was deliberately put on another disk: it then exists, and no configuration file beside it
    refers to it.
    """
    is_alike = named.is_absolute() and named.parts[-2:] == own.parts[-2:]
    if not is_alike or _HOME.fullmatch(own.parent.name) is None or not (own / _IDENTITY).is_file():
        return False
    if not os.path.exists(named):  # noqa: PTH110 - also False where this user has no access
        return True
    return not named.samefile(own) and _refers_to_data_dir(named.parent / file_name, named)


def _is_written_in(path: Path, home: Path) -> bool:
    """Whether a comment in the configuration file says that it was written in `home`.

    Files of earlier versions have no such comment. Only the path of the secret tells where they were written,
    and a single broker has no secret.
    """
    return f"# Written in: {json.dumps(str(home), ensure_ascii=False)}" in read_text(path).split("\n")


def _refers_to_data_dir(path: Path, data_dir: Path) -> bool:
    """Whether the configuration file at `path` refers to this data directory."""
    try:
        document = tomllib.loads(read_text(path))
        return bool(document["broker"]["data_dir"] == str(data_dir))
    except (OSError, ValueError, KeyError, TypeError):
        return False
