"""The errors of any request to a broker, and those of disks and configuration."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode

HELD_BACK = "held back by the quota"
"""How the reason of a BrokerNotReady begins if the caller only has to wait for its rate quota."""


class BrokerNotReady(
    MillpondError,
    code=ErrorCode.BROKER_NOT_READY,
    status="UNAVAILABLE",
    retriable=True,
    refresh_metadata=True,
):
    """The broker is starting or stopping, or has no capacity for the request.

    The request had no effect, unless `outcome` is `"unknown"`.
    """

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the broker is not ready: {reason}"


class InvalidRequest(MillpondError, code=ErrorCode.INVALID_REQUEST, status="INVALID_ARGUMENT"):
    """The request is invalid, for example because a field is missing or out of range.

    The request had no effect.
    """

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "invalid request: {reason}"


class InternalError(MillpondError, code=ErrorCode.INTERNAL, status="INTERNAL"):
    """A broker or client failed unexpectedly. For a broker, check its log for details."""

    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the broker failed: {reason}"


class StorageFull(MillpondError, code=ErrorCode.STORAGE_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The disk is full.

    Nothing was written, unless `outcome` is `"unknown"`. Reads still work, and writes resume once there is
    free space.
    """

    path: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "no space left for {path}; free some and try again"


class StorageFailed(MillpondError, code=ErrorCode.STORAGE_FAILED, status="UNAVAILABLE", retriable=True):
    """The disk failed. The partition rejects writes until it has been reopened."""

    path: str
    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "storage failed at {path}: {reason}"


class DirectoryInUse(
    MillpondError, code=ErrorCode.DIRECTORY_IN_USE, status="FAILED_PRECONDITION", retriable=True
):
    """The directory is already open in another process, or elsewhere in this one.

    `holder` identifies what has it open.
    """

    path: str
    holder: str
    message = "{path} is in use by {holder}"


class NotADataDirectory(MillpondError, code=ErrorCode.NOT_A_DATA_DIRECTORY, status="FAILED_PRECONDITION"):
    """The directory contains unrelated data, or its identity file is corrupt. Nothing was modified."""

    path: str
    reason: str
    message = "cannot use {path} as a data directory: {reason}"


class InvalidConfig(MillpondError, code=ErrorCode.INVALID_CONFIG, status="INVALID_ARGUMENT"):
    """A setting or argument is unknown or has an invalid value. `key` is its name."""

    key: str
    reason: str
    message = "{key}: {reason}"
