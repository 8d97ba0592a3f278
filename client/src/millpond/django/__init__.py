"""Django integration for millpond tasks.

Add `"millpond.django"` to `INSTALLED_APPS`, define your tasks, and run `manage.py millpond_work`.

```py
from millpond.django import app

@app.task
def welcome(user_id: int) -> None: ...
```

`app` is the project's `millpond.tasks.App`, configured by the `MILLPOND` setting. `Backend` runs
`django.tasks` tasks on that app.

The worker also runs any other `App` used by the `tasks.py` of an installed Django app.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from millpond._platform.lazy import at_first_use

if TYPE_CHECKING:
    from millpond.django.backend import Backend
    from millpond.django.project import app, discover

__all__ = ["Backend", "app", "discover"]

_AT_FIRST_USE = {
    "Backend": "millpond.django.backend",
    "app": "millpond.django.project",
    "discover": "millpond.django.project",
}
"""Names that need the settings, and the modules they come from."""

if not TYPE_CHECKING:  # or a type checker would accept every misspelt name

    def __getattr__(name: str) -> Any:
        if name in ("app", "Backend"):  # a project that has only its own `App` needs no name
            import_module("millpond.django.settings").check_name()
        return at_first_use(__name__, name, _AT_FIRST_USE)
