"""An alias of `millpond.wire.errors.base`. Errors that earlier versions have pickled refer to this name."""

from millpond.wire.errors.base import *  # noqa: F403 - all that it had
from millpond.wire.errors.base import _rebuild  # noqa: F401 - unpickling calls it
