"""The earlier name of `millpond.admin.trace`."""

from millpond.admin.trace import *  # noqa: F403 - all that it had
