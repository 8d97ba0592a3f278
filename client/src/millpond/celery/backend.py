"""Implements Celery's result backend. Each result is a key of a lazy table, so it expires by itself and can
be waited for.

Celery loads this module for a `result_backend` of `millpond://`. `chords` counts the members of chords.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, TypeVar

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.result import GroupResult, ResultSet, allow_join_result, result_from_tuple
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from millpond import ABSENT, Entry, VersionConflict
from millpond.celery import _options
from millpond.celery._outages import OUTAGE_ERRORS, for_caller, outage_seconds, waiting
from millpond.celery.address import Address
from millpond.celery.chords import Chord
from millpond.celery.session import TEMPORARY_ERRORS, Table, log, session_of
from millpond.errors import MillpondError, RecordTooLarge

T = TypeVar("T")
Meta = dict[str, Any]

RETRY_SECONDS: Final = 0.5
CHECK_SECONDS: Final = 0.5
"""How often a caller that waits for one result also checks others: its parents, or the rest of its group."""
LAST_READ_SECONDS: Final = 5.0
"""The time for a read at the end of a wait, so that even `timeout=0` finds a result that is there."""
CHORD_SECONDS_MIN: Final = 7 * 86_400
"""A chord keeps its members' results at least this long, unless `result_chord_expires` is set."""


class Backend(KeyValueStoreBackend):  # type: ignore[misc]  # its base has no types
    """The result backend. Celery makes one for each thread, and they share the client of their process."""

    supports_autoexpire = supports_native_join = supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        self._address = Address.parse(url or "", app.conf.broker_connection_timeout)
        _options.warn_of_ignored(_options.BACKEND, app.conf.get(_options.BACKEND))

    def as_uri(self, include_password: bool = False) -> str:
        return self._address.url(None if include_password else "**")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TEMPORARY_ERRORS)

    def prepare_exception(self, exc: BaseException, serializer: str | None = None) -> Any:
        """Keep the text of millpond's errors. In JSON, Celery keeps only `args`, which these errors do not
        have.
        """
        prepared = super().prepare_exception(exc, serializer)
        if isinstance(exc, MillpondError) and isinstance(prepared, dict):
            prepared["exc_message"] = [str(exc)]
        return prepared

    # --- keys -------------------------------------------------------------------------------------------

    @waiting()
    def _with_table(self, call: Callable[[Table], T]) -> T:
        """Make a call to the table of results, without repeating it.

        In a task, the call waits out an outage, since a chord's members are sent only after it has returned.
        """
        return session_of(for_caller(self._address, is_backend=True)).with_table("results", call)

    @waiting()
    def _call_through_outages(self, call: Callable[[Table], T]) -> T:
        """Repeat a call until an outage ends. The call must be safe to repeat after it has taken effect."""
        until = time.monotonic() + outage_seconds()
        while True:
            try:
                return session_of(for_caller(self._address)).with_table("results", call)
            except OUTAGE_ERRORS as error:
                if time.monotonic() >= until:
                    raise
                log.warning("cannot store a result: %s; trying again", error)
                time.sleep(RETRY_SECONDS)
            except RecordTooLarge as error:  # for this error, Celery stores that the task has failed
                raise EncodeError(str(error)) from error

    def get(self, key: bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        wanted = [ensure_bytes(key) for key in keys]
        entries = self._with_table(lambda table: table.get_many(wanted))
        return [None if entry is None else entry.value for entry in entries]

    def set(self, key: bytes, value: bytes | str) -> None:
        self._with_table(
            lambda table: table.set(ensure_bytes(key), ensure_bytes(value), ttl=self.expires or None)
        )

    def delete(self, key: bytes) -> None:
        self._with_table(lambda table: table.delete(ensure_bytes(key)))

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        """Store a state unless the task has succeeded. The first state of a task takes one round trip."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        key = self.get_key_for_task(task_id)
        value = ensure_bytes(self.encode({**meta, "task_id": bytes_to_str(task_id)}))

        def store(table: Table) -> None:
            current: Entry[bytes] | None = None
            while current is None or self.decode(current.value)["status"] != states.SUCCESS:
                version = ABSENT if current is None else current.version
                try:
                    table.set(key, value, if_version=version, ttl=self.expires or None)
                except VersionConflict as conflict:
                    current = conflict.current
                else:
                    return

        self._call_through_outages(store)
        return result

    # --- waiting ----------------------------------------------------------------------------------------

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        callback: Any = None,
        propagate: bool = True,
        **options: Any,
    ) -> Any:
        meta = self.wait_for(result.id, timeout, **options)
        result._maybe_set_cache(meta)  # noqa: SLF001 - as every backend does
        if meta["status"] in states.PROPAGATE_STATES and (on_interval := options.get("on_interval")):
            on_interval()  # raises the exception of a parent, such as the member that has failed a chord
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(self, task_id: str, timeout: float | None = None, **options: Any) -> Meta:
        self._ensure_not_eager()
        ((_, meta),) = self.get_many([task_id], timeout, **options)
        return meta

    def iter_native(
        self, result: Any, timeout: float | None = None, **options: Any
    ) -> Iterator[tuple[str, Any]]:
        self._ensure_not_eager()
        yield from ((each.id, each.results) for each in result.results if isinstance(each, ResultSet))
        task_ids = [each.id for each in result.results if not isinstance(each, ResultSet)]
        yield from self.get_many(task_ids, timeout, **options)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        *,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Collection[str] = states.READY_STATES,  # noqa: N803 - Celery's name
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the id and result of each task as it ends. `on_message` also gets the earlier states."""
        until = math.inf if timeout is None else time.monotonic() + timeout
        versions = dict.fromkeys(task_ids, ABSENT)
        rounds = 0
        while versions:
            is_last = time.monotonic() >= until or rounds + 1 == max_iterations
            for task_id, entry in self._changes(versions, until, is_last=is_last):
                versions[task_id] = ABSENT if entry is None else entry.version
                if entry is None:
                    continue
                meta = self.decode_result(entry.value)
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    del versions[task_id]
                    yield bytes_to_str(task_id), meta
            if not versions or (rounds := rounds + 1) == max_iterations:
                return
            if is_last:
                raise exceptions.TimeoutError("The operation timed out.")
            if on_interval is not None:
                on_interval()

    def _changes(
        self, versions: dict[str, int], until: float, *, is_last: bool
    ) -> list[tuple[str, Entry[bytes] | None]]:
        """Wait briefly for the last task, which usually ends last, and return all tasks whose version has
        changed. With `is_last`, read without waiting.
        """
        task_ids = list(versions)
        keys = [self.get_key_for_task(task_id) for task_id in task_ids]

        def read(table: Table) -> list[Entry[bytes] | None]:
            if not is_last:
                seconds = max(0.001, min(CHECK_SECONDS, until - time.monotonic()))
                if len(keys) == 1:
                    return [table.wait(keys[0], versions[task_ids[0]], timeout=seconds)]
                with suppress(TimeoutError):
                    table.wait(keys[-1], versions[task_ids[-1]], timeout=seconds)
            left = min(self._address.timeout, until - time.monotonic())
            return table.get_many(keys, timeout=max(LAST_READ_SECONDS, left))

        try:
            entries = session_of(self._address).with_table("results", read)
        except TEMPORARY_ERRORS as error:  # the caller's timeout also covers an outage
            if not isinstance(error, TimeoutError):
                time.sleep(RETRY_SECONDS)
            return []
        return [
            (task_id, entry)
            for task_id, entry in zip(task_ids, entries, strict=True)
            if versions[task_id] != (ABSENT if entry is None else entry.version)
        ]

    # --- chords -----------------------------------------------------------------------------------------

    def _chord(self, table: Table, group_id: str) -> Chord:
        if (ttl := self.app.conf.get("result_chord_expires")) is None:
            ttl = self.expires and max(self.expires, CHORD_SECONDS_MIN)
        return Chord(table, self.get_key_for_chord(group_id), ttl or None)

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        group_id, results = header_result_args
        size = None
        # Members report one by one, so the shape of nested groups has to be stored. If `results` is a
        # generator, its shape is not known yet.
        if type(results) in (list, tuple) and any(isinstance(each, GroupResult) for each in results):
            header = self.app.GroupResult(group_id, results)
            shape = ensure_bytes(self.encode({"result": header.as_tuple()}))
            self._with_table(lambda table: self._chord(table, group_id).set_shape(shape))
            # A nested group may report its own size and finish before Celery has sent the whole header.
            size = _count_tasks(header)
        self._with_table(lambda table: self._chord(table, group_id).begin(size))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._with_table(lambda table: self._chord(table, group_id).set_size(chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._with_table(lambda table: self._chord(table, chord_id).add_member())

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        group_id = request.group
        task_id = request.id
        if not group_id or not task_id:
            return
        part = ensure_bytes(self.encode([task_id, state, self.encode_result(result, state)]))
        parts = self._call_through_outages(
            lambda table: self._chord(table, group_id).join(str(task_id), request.group_index, part)
        )
        if parts is None:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            body.delay(self._header_results(group_id, parts))
        except Exception as error:  # of a member, or of sending: either is the failure of the body
            log.exception("chord %r has failed", group_id)
            failure = (
                error if isinstance(error, exceptions.ChordError) else _chord_error("Join error:", error)
            )
            self.chord_error_from_stack(body, failure)
        self._call_through_outages(lambda table: self._chord(table, group_id).finish())

    def count_succeeded(self, request: Any) -> None:
        """Count a chord's member that Celery skips because it has succeeded before. Its earlier run may have
        died after storing the result and before being counted.
        """
        if request.chord and (meta := self.get_task_meta(request.id))["status"] == states.SUCCESS:
            self.on_chord_part_return(request, states.SUCCESS, meta["result"])

    def _header_results(self, group_id: str, parts: list[bytes]) -> list[Any]:
        """Return the argument of a chord's body. Raises ChordError if a member has failed."""
        results = {}
        for task_id, state, result in map(self.decode, parts):
            if state in states.PROPAGATE_STATES:
                raise _chord_error(f"Dependency {task_id} raised", self.exception_to_python(result))
            results[task_id] = result
        group_key = self.get_key_for_group(group_id)
        if (
            shape := self._call_through_outages(lambda table: self._chord(table, group_id).shape(group_key))
        ) is None:
            return list(results.values())

        def filled(node: Any) -> Any:
            if isinstance(node, ResultSet):
                return [filled(each) for each in node.results]
            if node.id in results:  # the task's own result may have expired
                return results[node.id]
            with allow_join_result():
                return node.get(timeout=self.app.conf.result_chord_join_timeout)

        return list(filled(result_from_tuple(self.decode(shape)["result"], self.app)))


def _count_tasks(result: Any) -> int:
    return sum(map(_count_tasks, result.results)) if isinstance(result, ResultSet) else 1


def _chord_error(text: str, cause: BaseException) -> Exception:
    error: Exception = exceptions.ChordError(f"{text} {cause!r}")
    error.__cause__ = cause
    return error
