"""The earlier name of `millpond.wire.errors.base`. Errors that earlier versions pickled refer to it."""

from millpond.wire.errors.base import *  # noqa: F403 - all that it had
from millpond.wire.errors.base import _rebuild  # noqa: F401 - unpickling calls it
