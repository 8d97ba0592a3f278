from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class IdentifyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class IdentifyResponse(_message.Message):
    __slots__ = ("name", "kind", "roles", "tenant", "secured", "rights", "expires_in_ms", "groups", "requires_certificate")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SECURED_FIELD_NUMBER: _ClassVar[int]
    RIGHTS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    name: str
    kind: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    tenant: str
    secured: bool
    rights: _containers.RepeatedCompositeFieldContainer[OwnRight]
    expires_in_ms: int
    groups: _containers.RepeatedScalarFieldContainer[str]
    requires_certificate: bool
    def __init__(self, name: _Optional[str] = ..., kind: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., tenant: _Optional[str] = ..., secured: bool = ..., rights: _Optional[_Iterable[_Union[OwnRight, _Mapping]]] = ..., expires_in_ms: _Optional[int] = ..., groups: _Optional[_Iterable[str]] = ..., requires_certificate: bool = ...) -> None: ...

class OwnRight(_message.Message):
    __slots__ = ("operation", "resource")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    operation: str
    resource: str
    def __init__(self, operation: _Optional[str] = ..., resource: _Optional[str] = ...) -> None: ...

class AccessChanged(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class CreateTokenRequest(_message.Message):
    __slots__ = ("id", "name", "token_hash", "lifetime_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    LIFETIME_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    token_hash: bytes
    lifetime_ms: int
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., token_hash: _Optional[bytes] = ..., lifetime_ms: _Optional[int] = ...) -> None: ...

class ListTokensRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListTokensResponse(_message.Message):
    __slots__ = ("tokens", "version")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedCompositeFieldContainer[Token]
    version: int
    def __init__(self, tokens: _Optional[_Iterable[_Union[Token, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class Token(_message.Message):
    __slots__ = ("id", "name", "created_ms", "expires_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    created_ms: int
    expires_ms: int
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., created_ms: _Optional[int] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class RevokeTokenRequest(_message.Message):
    __slots__ = ("id", "token_hash")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    id: str
    token_hash: bytes
    def __init__(self, id: _Optional[str] = ..., token_hash: _Optional[bytes] = ...) -> None: ...

class SetUserRequest(_message.Message):
    __slots__ = ("name", "verifier", "exists", "other_keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    OTHER_KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    verifier: ScramVerifier
    exists: bool
    other_keys: _containers.RepeatedCompositeFieldContainer[ScramKeys]
    def __init__(self, name: _Optional[str] = ..., verifier: _Optional[_Union[ScramVerifier, _Mapping]] = ..., exists: bool = ..., other_keys: _Optional[_Iterable[_Union[ScramKeys, _Mapping]]] = ...) -> None: ...

class ScramKeys(_message.Message):
    __slots__ = ("stored_key", "server_key")
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    SERVER_KEY_FIELD_NUMBER: _ClassVar[int]
    stored_key: bytes
    server_key: bytes
    def __init__(self, stored_key: _Optional[bytes] = ..., server_key: _Optional[bytes] = ...) -> None: ...

class ScramVerifier(_message.Message):
    __slots__ = ("salt", "iterations", "stored_key", "server_key")
    SALT_FIELD_NUMBER: _ClassVar[int]
    ITERATIONS_FIELD_NUMBER: _ClassVar[int]
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    SERVER_KEY_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes
    def __init__(self, salt: _Optional[bytes] = ..., iterations: _Optional[int] = ..., stored_key: _Optional[bytes] = ..., server_key: _Optional[bytes] = ...) -> None: ...

class ListUsersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListUsersResponse(_message.Message):
    __slots__ = ("names", "version")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    version: int
    def __init__(self, names: _Optional[_Iterable[str]] = ..., version: _Optional[int] = ...) -> None: ...

class DeleteUserRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class IssuerSettings(_message.Message):
    __slots__ = ("name", "url", "audience", "name_claim", "groups_claim", "ca", "kubernetes", "no_console", "match_client_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    AUDIENCE_FIELD_NUMBER: _ClassVar[int]
    NAME_CLAIM_FIELD_NUMBER: _ClassVar[int]
    GROUPS_CLAIM_FIELD_NUMBER: _ClassVar[int]
    CA_FIELD_NUMBER: _ClassVar[int]
    KUBERNETES_FIELD_NUMBER: _ClassVar[int]
    NO_CONSOLE_FIELD_NUMBER: _ClassVar[int]
    MATCH_CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    url: str
    audience: str
    name_claim: str
    groups_claim: str
    ca: str
    kubernetes: bool
    no_console: bool
    match_client_id: bool
    def __init__(self, name: _Optional[str] = ..., url: _Optional[str] = ..., audience: _Optional[str] = ..., name_claim: _Optional[str] = ..., groups_claim: _Optional[str] = ..., ca: _Optional[str] = ..., kubernetes: bool = ..., no_console: bool = ..., match_client_id: bool = ...) -> None: ...

class SetIssuerRequest(_message.Message):
    __slots__ = ("settings", "replace", "check")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    settings: IssuerSettings
    replace: bool
    check: bool
    def __init__(self, settings: _Optional[_Union[IssuerSettings, _Mapping]] = ..., replace: bool = ..., check: bool = ...) -> None: ...

class ListIssuersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListIssuersResponse(_message.Message):
    __slots__ = ("issuers", "version")
    ISSUERS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    issuers: _containers.RepeatedCompositeFieldContainer[Issuer]
    version: int
    def __init__(self, issuers: _Optional[_Iterable[_Union[Issuer, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class Issuer(_message.Message):
    __slots__ = ("settings", "keys", "fetched_ms", "error")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    FETCHED_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    settings: IssuerSettings
    keys: int
    fetched_ms: int
    error: str
    def __init__(self, settings: _Optional[_Union[IssuerSettings, _Mapping]] = ..., keys: _Optional[int] = ..., fetched_ms: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class RemoveIssuerRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class CheckLoginsRequest(_message.Message):
    __slots__ = ("authorization", "tickets")
    AUTHORIZATION_FIELD_NUMBER: _ClassVar[int]
    TICKETS_FIELD_NUMBER: _ClassVar[int]
    authorization: str
    tickets: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, authorization: _Optional[str] = ..., tickets: _Optional[_Iterable[str]] = ...) -> None: ...

class CheckLoginsResponse(_message.Message):
    __slots__ = ("own", "logins", "version", "changed_version")
    OWN_FIELD_NUMBER: _ClassVar[int]
    LOGINS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CHANGED_VERSION_FIELD_NUMBER: _ClassVar[int]
    own: Login
    logins: _containers.RepeatedCompositeFieldContainer[Login]
    version: int
    changed_version: int
    def __init__(self, own: _Optional[_Union[Login, _Mapping]] = ..., logins: _Optional[_Iterable[_Union[Login, _Mapping]]] = ..., version: _Optional[int] = ..., changed_version: _Optional[int] = ...) -> None: ...

class Login(_message.Message):
    __slots__ = ("refusal", "principal", "ticket", "expires_ms", "is_unrestricted", "is_foreign", "publishes", "subscribes", "allowed", "views")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    IS_UNRESTRICTED_FIELD_NUMBER: _ClassVar[int]
    IS_FOREIGN_FIELD_NUMBER: _ClassVar[int]
    PUBLISHES_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBES_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_FIELD_NUMBER: _ClassVar[int]
    VIEWS_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    principal: str
    ticket: str
    expires_ms: int
    is_unrestricted: bool
    is_foreign: bool
    publishes: _containers.RepeatedScalarFieldContainer[str]
    subscribes: _containers.RepeatedScalarFieldContainer[str]
    allowed: _containers.RepeatedScalarFieldContainer[str]
    views: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, refusal: _Optional[str] = ..., principal: _Optional[str] = ..., ticket: _Optional[str] = ..., expires_ms: _Optional[int] = ..., is_unrestricted: bool = ..., is_foreign: bool = ..., publishes: _Optional[_Iterable[str]] = ..., subscribes: _Optional[_Iterable[str]] = ..., allowed: _Optional[_Iterable[str]] = ..., views: _Optional[_Iterable[str]] = ...) -> None: ...
