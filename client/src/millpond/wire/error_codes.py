"""The earlier name of `millpond.wire.errors.codes`."""

from millpond.wire.errors.codes import *  # noqa: F403 - all that it had
