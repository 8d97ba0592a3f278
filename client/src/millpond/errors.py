"""The errors that millpond raises. All are subclasses of `MillpondError`.

Their attributes hold the details, so that a program never has to parse a message. `ERRORS` maps each error
code to its class.
"""

from typing import TYPE_CHECKING

from millpond.wire.errors import *

if not TYPE_CHECKING:  # type checkers cannot read a computed list; they follow the import above
    from millpond.wire.errors import __all__  # noqa: F401 - the same names are public here
