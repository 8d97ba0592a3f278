"""An alias of `millpond.wire.errors.schemas`. Errors that earlier versions have pickled refer to
this name.
"""

from millpond.wire.errors.schemas import *  # noqa: F403 - all that it had
