"""The earlier name of `millpond.wire.errors.schemas`. Errors that earlier versions pickled refer to it."""

from millpond.wire.errors.schemas import *  # noqa: F403 - all that it had
