"""An alias of `millpond.embedded._places`, for programs that import it under this released name."""

from millpond.embedded._places import *  # noqa: F403 - all that it had
from millpond.embedded._places import Places

Lanes = Places
