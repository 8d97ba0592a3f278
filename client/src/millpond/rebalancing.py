"""The earlier name of `millpond.admin.rebalance`."""

from millpond.admin.rebalance import *  # noqa: F403 - all that it had
