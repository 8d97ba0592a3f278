"""The errors of any request to a broker, and those of disks and configuration."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


class BrokerNotReady(
    MillpondError,
    code=ErrorCode.BROKER_NOT_READY,
    status="UNAVAILABLE",
    retriable=True,
    refresh_metadata=True,
):
    """The broker is starting or stopping, or has no capacity for the request. Nothing was done."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the broker is not ready: {reason}"


class InvalidRequest(MillpondError, code=ErrorCode.INVALID_REQUEST, status="INVALID_ARGUMENT"):
    """The request is invalid: a field is missing or out of range. Nothing was done."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "invalid request: {reason}"


class InternalError(MillpondError, code=ErrorCode.INTERNAL, status="INTERNAL"):
    """A broker failed unexpectedly. Its log has the details."""

    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the broker failed: {reason}"


class StorageFull(MillpondError, code=ErrorCode.STORAGE_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The disk is full. Nothing was written, unless `outcome` is unknown. Reads still work, and writes do
    again once there is space.
    """

    path: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "no space left for {path}; free some and try again"


class StorageFailed(MillpondError, code=ErrorCode.STORAGE_FAILED, status="UNAVAILABLE", retriable=True):
    """The disk failed. The partition accepts no writes until it has been reopened (rule 40)."""

    path: str
    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "storage failed at {path}: {reason}"


class DirectoryInUse(
    MillpondError, code=ErrorCode.DIRECTORY_IN_USE, status="FAILED_PRECONDITION", retriable=True
):
    """The directory is in use by another process, or by another object of this one."""

    path: str
    holder: str
    message = "{path} is in use by {holder}"


class NotADataDirectory(MillpondError, code=ErrorCode.NOT_A_DATA_DIRECTORY, status="FAILED_PRECONDITION"):
    """The directory has other contents or a damaged identity file. Nothing in it was changed."""

    path: str
    reason: str
    message = "cannot use {path} as a data directory: {reason}"


class InvalidConfig(MillpondError, code=ErrorCode.INVALID_CONFIG, status="INVALID_ARGUMENT"):
    """A setting is unknown or has an invalid value. `key` is its name."""

    key: str
    reason: str
    message = "{key}: {reason}"
