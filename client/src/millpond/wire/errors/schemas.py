"""The errors of the schema registry."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError
from millpond.wire.errors.codes import ErrorCode


class UnknownSchema(MillpondError, code=ErrorCode.UNKNOWN_SCHEMA, status="NOT_FOUND"):
    """The schema was not found. `missing` says which part: `subject`, `version`, or the `schema` itself."""

    missing: str
    reason: str
    message = "{reason}"


class InvalidSchema(MillpondError, code=ErrorCode.INVALID_SCHEMA, status="INVALID_ARGUMENT"):
    """The schema is not valid for its format, or refers to a schema that does not exist."""

    reason: str
    message = "invalid schema: {reason}"


class IncompatibleSchema(MillpondError, code=ErrorCode.INCOMPATIBLE_SCHEMA, status="FAILED_PRECONDITION"):
    """The schema cannot be the subject's next version under the subject's compatibility setting."""

    subject: str
    reason: str
    message = "not compatible with subject {subject!r}: {reason}"


class SchemaProtected(MillpondError, code=ErrorCode.SCHEMA_PROTECTED, status="FAILED_PRECONDITION"):
    """Schemas of the subject cannot be changed in this way now.

    `by` says why: `mode`, `reference` if another schema uses one of them, `subject_deleted` or
    `version_deleted`, and for what is to be deleted for good, but has not been deleted before,
    `subject_not_deleted` or `version_not_deleted`.
    """

    by: str
    reason: str
    message = "{reason}"
