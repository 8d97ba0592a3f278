"""The earlier name of `millpond.admin.groups`."""

from millpond.admin.groups import *  # noqa: F403 - all that it had
