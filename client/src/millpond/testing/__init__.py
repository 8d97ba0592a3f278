"""Test helpers that run real brokers on the local machine.

`LocalCluster` starts and stops the brokers:

```py
with LocalCluster() as cluster:
    ...  # cluster.bootstrap, cluster.client(), cluster.kill(0), …
```

`message(b"…")` creates a work queue message, so you can test a handler without a broker.

millpond also installs a pytest plugin with the fixtures `millpond_cluster`, `millpond_tenant`,
`millpond_topic` and `millpond_tasks`. pytest loads the plugin for every project in the environment, so this
module imports only the standard library until `LocalCluster` or `message` is first used.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from millpond.testing.cluster import LocalCluster
    from millpond.testing.messages import message

__all__ = ["LocalCluster", "message"]

_MODULES = {"LocalCluster": "cluster", "message": "messages"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"millpond.testing.{_MODULES[name]}"), name)
    globals()[name] = value
    return value
