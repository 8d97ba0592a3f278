from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AccessRule(_message.Message):
    __slots__ = ("subject", "operation", "kind", "name")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    subject: str
    operation: str
    kind: str
    name: str
    def __init__(self, subject: _Optional[str] = ..., operation: _Optional[str] = ..., kind: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class ChangeRulesRequest(_message.Message):
    __slots__ = ("added", "removed")
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    added: _containers.RepeatedCompositeFieldContainer[AccessRule]
    removed: _containers.RepeatedCompositeFieldContainer[AccessRule]
    def __init__(self, added: _Optional[_Iterable[_Union[AccessRule, _Mapping]]] = ..., removed: _Optional[_Iterable[_Union[AccessRule, _Mapping]]] = ...) -> None: ...

class RightsChanged(_message.Message):
    __slots__ = ("version", "warnings")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    version: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, version: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeMembersRequest(_message.Message):
    __slots__ = ("party", "added", "removed", "adopt")
    PARTY_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    ADOPT_FIELD_NUMBER: _ClassVar[int]
    party: str
    added: _containers.RepeatedScalarFieldContainer[str]
    removed: _containers.RepeatedScalarFieldContainer[str]
    adopt: bool
    def __init__(self, party: _Optional[str] = ..., added: _Optional[_Iterable[str]] = ..., removed: _Optional[_Iterable[str]] = ..., adopt: bool = ...) -> None: ...

class ListRulesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRulesResponse(_message.Message):
    __slots__ = ("rules", "parties", "version")
    RULES_FIELD_NUMBER: _ClassVar[int]
    PARTIES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    rules: _containers.RepeatedCompositeFieldContainer[AccessRule]
    parties: _containers.RepeatedCompositeFieldContainer[Party]
    version: int
    def __init__(self, rules: _Optional[_Iterable[_Union[AccessRule, _Mapping]]] = ..., parties: _Optional[_Iterable[_Union[Party, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class Party(_message.Message):
    __slots__ = ("name", "members")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    name: str
    members: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., members: _Optional[_Iterable[str]] = ...) -> None: ...

class TestAccessRequest(_message.Message):
    __slots__ = ("principal", "operation", "kind", "name")
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    principal: str
    operation: str
    kind: str
    name: str
    def __init__(self, principal: _Optional[str] = ..., operation: _Optional[str] = ..., kind: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class TestAccessResponse(_message.Message):
    __slots__ = ("allowed", "rule", "reason", "warning")
    ALLOWED_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    allowed: bool
    rule: AccessRule
    reason: str
    warning: str
    def __init__(self, allowed: bool = ..., rule: _Optional[_Union[AccessRule, _Mapping]] = ..., reason: _Optional[str] = ..., warning: _Optional[str] = ...) -> None: ...

class ChangeQuotaRequest(_message.Message):
    __slots__ = ("subject", "set", "unset")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    subject: str
    set: _containers.ScalarMap[str, int]
    unset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, subject: _Optional[str] = ..., set: _Optional[_Mapping[str, int]] = ..., unset: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeQuotasRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeQuotasResponse(_message.Message):
    __slots__ = ("limits", "version")
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    limits: _containers.RepeatedCompositeFieldContainer[UsedLimit]
    version: int
    def __init__(self, limits: _Optional[_Iterable[_Union[UsedLimit, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class UsedLimit(_message.Message):
    __slots__ = ("subject", "limit", "used", "maximum", "throttled_ms")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    MAXIMUM_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_MS_FIELD_NUMBER: _ClassVar[int]
    subject: str
    limit: str
    used: int
    maximum: int
    throttled_ms: int
    def __init__(self, subject: _Optional[str] = ..., limit: _Optional[str] = ..., used: _Optional[int] = ..., maximum: _Optional[int] = ..., throttled_ms: _Optional[int] = ...) -> None: ...
