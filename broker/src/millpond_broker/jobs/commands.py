"""Passes a client's commands to the owner of their partition, with the client's rights (rule J8).

Commands that owners send to each other are refused here.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.owner.change import Right as Right  # noqa: PLC0414 - `Caller` is implemented with it
from millpond._jobs.owner.commands import (
    Answer,
    Described,
    Erasing,
    Finish,
    Later,
    Reading,
    decode_client_command,
)
from millpond.wire.errors import InvalidRequest, MillpondError
from millpond.wire.keys import KeyOutcome, KeyResult
from millpond_broker.jobs.leader import PartitionJobs


class Caller(Protocol):
    """The rights of a client. Its methods raise Forbidden."""

    def check_state(self, topic_id: bytes, *, erases: bool) -> None:
        """Check that it may change jobs in this state topic, or erase them."""

    def check_queue(self, right: Right, name: str) -> None:
        """Check that it may do this to the queue whose topic and group have this name."""


def submit(
    jobs: PartitionJobs,
    call_id: int,
    data: bytes,
    caller: Caller | None,
    deliver: Callable[[KeyResult], None],
) -> None:
    """Decide one encoded command, and deliver its result. A `caller` of None may do everything."""
    done = partial(_deliver, deliver, call_id)
    try:
        command = decode_client_command(data)
        if not jobs.is_local(command.key):
            raise ValueError("it belongs to another partition")
        if caller is not None and not isinstance(command, Reading):
            caller.check_state(jobs.keys.partition.topic_id, erases=isinstance(command, Erasing))
        read_only = jobs.keys.partition.options.read_only
        if read_only is not None and not isinstance(command, Reading):
            raise read_only.refusal()
    except MillpondError as error:
        done(error)
    except (ValueError, RecursionError) as error:
        done(InvalidRequest(reason=f"a command about a job is not valid: {error}"))
    else:
        if isinstance(command, Finish):
            done = partial(_report_finish, jobs, command, done)
        jobs.owner.submit(command, done, partial(_require, jobs, caller))


def _report_finish(
    jobs: PartitionJobs,
    command: Finish,
    done: Callable[[Answer | MillpondError], None],
    answer: Answer | MillpondError,
) -> None:
    if isinstance(answer, Described):
        jobs.on_finish(command)
    done(answer)


def _require(jobs: PartitionJobs, caller: Caller | None, right: Right, call: TaskCall) -> None:
    """Raise Forbidden unless a caller has a right on a job's queue, and UnknownTopic if the right needs a
    topic that is missing.
    """
    if caller is not None:
        caller.check_queue(right, jobs.lanes.name_of(call.lane))
    if right in ("start", "administer"):
        jobs.lanes.topic_of(call.lane, call.priority)


def _deliver(deliver: Callable[[KeyResult], None], call_id: int, answer: Answer | MillpondError) -> None:
    if isinstance(answer, MillpondError):
        deliver(KeyResult(call_id, KeyOutcome.FAILED, error=answer))
    elif isinstance(answer, Later):
        deliver(KeyResult(call_id, KeyOutcome.AGAIN))
    else:
        deliver(KeyResult(call_id, KeyOutcome.READ, value=encode(answer)))
