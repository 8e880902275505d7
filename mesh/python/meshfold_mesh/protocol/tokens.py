"""Calls that create, revoke and list bearer tokens. No message contains the secret of a token."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, Administers
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record

__all__ = (
    "NAME_PATTERN",
    "PARTY_PREFIX",
    "TOKEN_CREATE",
    "TOKEN_LIST",
    "TOKEN_REVOKE",
    "TOKEN_TABLE",
    "CreateToken",
    "RevokeToken",
    "TokenInfo",
    "TokenList",
    "TokenRole",
    "TokenTable",
    "TokenTableQuery",
)

NAME_PATTERN: Final = r"\A[a-z0-9][a-z0-9-]{0,31}\Z"
#: Precedes the name of a token as a party. The name of a node cannot begin with this.
PARTY_PREFIX: Final = "token:"


class TokenInfo(Record, frozen=True):
    """A bearer token, without its secret."""

    name: str
    #: a role of `rules.toml`. It is empty for a token that is valid only while the mesh is open
    role: str
    #: Unix time in milliseconds
    expires_ms: int
    #: the name of the node that created it
    created_by: str


class CreateToken(ChangeRequest, frozen=True):
    """The request `token_create`."""

    name: Annotated[str, msgspec.Meta(pattern=NAME_PATTERN)]
    role: Annotated[str, msgspec.Meta(max_length=128)]
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=2**45)]
    #: the SHA-256 hash of the secret
    digest: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class RevokeToken(ChangeRequest, frozen=True):
    """The request `token_revoke`."""

    name: Annotated[str, msgspec.Meta(max_length=128)]


class TokenList(Record, frozen=True):
    """All tokens, sorted by name."""

    tokens: list[TokenInfo]


class TokenRole(Record, frozen=True):
    """The part of a role that overlaps with the grants of the requesting node."""

    #: verb and target, as in `rules.toml`
    permissions: list[tuple[str, str]]
    budgets: dict[str, int] = {}
    until_ms: Count | None = None
    reads_since_ms: Count | None = None


class TokenTableQuery(Record, frozen=True):
    """The request `token_table`, with the version that the sender has."""

    version: str = ""


class TokenTable(Record, frozen=True):
    """What a node needs to authenticate tokens. It has only the version if that is unchanged."""

    version: str = ""
    #: by digest
    tokens: dict[str, TokenInfo] = {}
    roles: dict[str, TokenRole] = {}


TOKEN_CREATE: Final = Call(
    "token_create",
    CreateToken,
    TokenInfo,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("create tokens")),
)
TOKEN_REVOKE: Final = Call(
    "token_revoke",
    RevokeToken,
    TokenInfo,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(Administers("revoke tokens")),
)
TOKEN_LIST: Final = Call(
    "token_list",
    Empty,
    TokenList,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("list tokens")),
)
TOKEN_TABLE: Final = Call(
    "token_table",
    TokenTableQuery,
    TokenTable,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    work=20_000,
    access=Access(scope="Only the permissions of tokens that the sender holds itself"),
)
