"""The earlier name of `millpond.admin.schemas`."""

from millpond.admin.schemas import *  # noqa: F403 - all that it had
