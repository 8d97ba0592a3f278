"""The earlier name of `millpond.admin.rights`."""

from millpond.admin.rights import *  # noqa: F403 - all that it had
