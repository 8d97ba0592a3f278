"""An alias of `millpond.wire.errors.access`. Errors that earlier versions have pickled refer to this name."""

from millpond.wire.errors.access import *  # noqa: F403 - all that it had
