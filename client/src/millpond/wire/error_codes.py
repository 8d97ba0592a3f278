"""An alias of `millpond.wire.errors.codes`, for programs that import it under this released name."""

from millpond.wire.errors.codes import *  # noqa: F403 - all that it had
