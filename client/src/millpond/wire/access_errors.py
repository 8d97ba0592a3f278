"""The earlier name of `millpond.wire.errors.access`. Errors that earlier versions pickled refer to it."""

from millpond.wire.errors.access import *  # noqa: F403 - all that it had
