"""The earlier name of `millpond.embedded._places`."""

from millpond.embedded._places import *  # noqa: F403 - all that it had
from millpond.embedded._places import Places

Lanes = Places
