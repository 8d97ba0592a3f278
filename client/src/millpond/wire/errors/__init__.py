"""The table of errors: code, class, gRPC status, and whether a retry can help.

Each class defines its row in its class statement, and `ERRORS` is the table of all rows. The details of an
error are its *facts*: keyword arguments that become attributes. The message is made from them, so that
programs never have to parse it. The errors of sends also tell whether the record may have been written
(`outcome`, rule 8).

A new error is a class in the module of its subject, and a name at the end of `codes.py`. Its number, its row
and its export from `millpond.errors` follow from these.
"""

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from millpond.wire.errors.access import *
from millpond.wire.errors.base import *
from millpond.wire.errors.broker import *
from millpond.wire.errors.client import *
from millpond.wire.errors.codes import *
from millpond.wire.errors.groups import *
from millpond.wire.errors.keys import *
from millpond.wire.errors.records import *
from millpond.wire.errors.replication import *
from millpond.wire.errors.schemas import *
from millpond.wire.errors.standby import *
from millpond.wire.errors.tasks import *
from millpond.wire.errors.topics import *
from millpond.wire.errors.transactions import *

ERRORS: Final = MappingProxyType(rows)
"""The class of every error code."""

assert set(ERRORS) == set(ErrorCode), "every code has a class"

if not TYPE_CHECKING:  # type checkers cannot read a computed list; they follow the imports above
    __all__ = ["ERRORS", "ErrorCode", "MillpondError", "Outcome"]
    __all__ += [error.__name__ for error in ERRORS.values()]
