"""The error for an unknown option, which suggests a similar name, or ours for Kafka's or Celery's."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, wraps
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

_FOREIGN_NAMES: Final = {
    "assignor": ("partition_assignment_strategy",),
    "batch_bytes": ("batch_size", "max_batch_size"),
    "bootstrap": ("bootstrap_servers", "broker", "broker_url"),
    "buffer_bytes": ("buffer_memory",),
    "ca": ("ssl_cafile", "ssl_ca_location"),
    "certificate": ("ssl_certfile", "ssl_certificate_location"),
    "commit": ("enable_auto_commit",),
    "commit_interval": ("auto_commit_interval_ms",),
    "compression": ("compression_type",),
    "delivery_timeout": ("message_timeout_ms",),
    "group": ("group_id",),
    "isolation": ("isolation_level",),
    "key": ("ssl_keyfile", "ssl_key_location"),
    "max_in_flight": ("max_in_flight_requests_per_connection",),
    "max_jobs": ("max_tasks_per_child",),
    "max_memory": ("max_memory_per_child",),
    "rack": ("client_rack",),
    "rate": ("rate_limit",),
    "retries": ("max_retries", "retry_backoff", "default_retry_delay"),
    "start": ("auto_offset_reset",),
    "time_limit": ("soft_time_limit",),
    "timeout": ("request_timeout_ms",),
    "tls": ("security_protocol",),
    "user": ("sasl_plain_username", "sasl_plain_password", "sasl_username", "sasl_password"),
}
"""For each of our options, its names in Kafka's clients and in Celery."""


def check_options(
    owner: str, given: Iterable[str], known: Collection[str], advice: Mapping[str, str] | None = None
) -> None:
    """Raise TypeError for an option that is not `known`.

    `owner` starts the message, as in "a task". `advice` replaces the suggestion for some names.
    """
    for name in given:
        if name not in known:
            hint = (advice or {}).get(name) or _suggestion(name.replace(".", "_"), known)
            raise TypeError(f"{owner} has no option {name!r}; {hint}")


def _suggestion(name: str, known: Collection[str]) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 - only for this error

    ours = [each for each in known if name in _FOREIGN_NAMES.get(each, ())]
    if matches := ours or get_close_matches(name, known, 1, cutoff=0.75):
        return f"did you mean `{matches[0]}=`{', in seconds' if name.endswith('_ms') else ''}?"
    return f"its options are {', '.join(sorted(known))}"


def with_checked_options(function: F, advice: Mapping[str, str] | None = None) -> F:
    """Let `check_options` reject the unknown keywords of a plain function or method."""
    owner = f"{function.__name__}()"

    @cache
    def known() -> set[str]:
        parameters = inspect.signature(function).parameters.values()
        return {each.name for each in parameters if each.kind is not each.VAR_POSITIONAL} - {"self"}

    @wraps(function)
    def checked(*args: Any, **options: Any) -> Any:
        check_options(owner, options, known(), advice)
        return function(*args, **options)

    return cast("F", checked)
