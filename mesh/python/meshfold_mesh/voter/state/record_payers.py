"""Who pays for each kind of record in the control log.

A voter rejects a write to a key that is not listed here; see `RecordQuotas`. docs/reference/calls.md is
generated from this table.
"""

from enum import Enum
from typing import Final, NamedTuple

from meshfold_core.errors import WiringError

__all__ = ("RECORD_KINDS", "Payer", "RecordKind", "kind_of")


class Payer(Enum):
    """The party whose limit bounds a kind of record."""

    ACCOUNT = "the member or site that causes it, from its budgets"
    OWNER = "the member that owns it"
    PARENT = "the payer of the record that it belongs to"
    ADMINISTRATOR = "an administrator"
    VOTERS = "the voters"


class RecordKind(NamedTuple):
    """The payer of some records, and what limits them."""

    payer: Payer
    bound: str


_ONE: Final = RecordKind(Payer.VOTERS, "one record")
_OF_MEMBER: Final = RecordKind(Payer.PARENT, "one for each member")
_OF_GRANT: Final = RecordKind(Payer.PARENT, "one for each grant")

#: By key, or by the prefix of the keys if that ends with a slash.
RECORD_KINDS: Final = {
    "app/": RecordKind(Payer.OWNER, "its share of the keys of applications"),
    "election/": RecordKind(Payer.OWNER, "half of all elections"),
    "durable/route/": RecordKind(Payer.ACCOUNT, "`routes` and `record_bytes`, or `live_record_bytes`"),
    "durable/writer/": RecordKind(Payer.ACCOUNT, "`record_bytes`"),
    "durable/groups/": RecordKind(Payer.ACCOUNT, "`record_bytes`"),
    "durable/numbers/": RecordKind(Payer.ACCOUNT, "`record_bytes`"),
    "durable/consumer/": RecordKind(Payer.ACCOUNT, "`consumers` and `record_bytes`"),
    "durable/keys/": RecordKind(Payer.ACCOUNT, "`record_bytes`"),
    "durable/superseded/": RecordKind(Payer.ACCOUNT, "the records of its rewinds"),
    "durable/cut_offs/": RecordKind(Payer.PARENT, "one for each writer of a durable route"),
    "durable/recomputing/": RecordKind(Payer.PARENT, "one for each mirror"),
    "durable/command/": RecordKind(Payer.PARENT, "one for each task"),
    "durable/closed/": RecordKind(Payer.PARENT, "one for each pipeline"),
    "durable/usage/": RecordKind(Payer.PARENT, "one for each durable route"),
    "durable/earlier_usage/": RecordKind(Payer.PARENT, "one for each durable route"),
    "durable/purged/": RecordKind(Payer.ADMINISTRATOR, "one for each writer of a purged route; the newest"),
    "durable/quotas": RecordKind(Payer.ADMINISTRATOR, "one record"),
    "durable/revoked/": RecordKind(Payer.PARENT, "one for each revocation"),
    "durable/head": _ONE,
    "durable/head/": RecordKind(Payer.ADMINISTRATOR, "one for each stream in the rules"),
    "durable/capacity": _ONE,
    "durable/voter/": RecordKind(Payer.VOTERS, "one for each voter"),
    "member/": RecordKind(Payer.ADMINISTRATOR, "one for each admitted node, and its budget `replicas`"),
    "removed-member/": _OF_MEMBER,
    "retired/": _OF_MEMBER,
    "nothing-unsent/": _OF_MEMBER,
    "lives/": _OF_MEMBER,
    "restored/": _OF_MEMBER,
    "seen/": _OF_MEMBER,
    "unapproved/": _OF_MEMBER,
    "backed-up/": _OF_MEMBER,
    "expected/": _OF_MEMBER,
    "gateway/": _OF_MEMBER,
    "held-since/": _OF_MEMBER,
    "bequest/": _OF_MEMBER,
    "stolen/": _OF_MEMBER,
    "level/": RecordKind(Payer.PARENT, "one for each member or site"),
    "grant/": RecordKind(Payer.ADMINISTRATOR, "the grants that it or its rules give, and their renewals"),
    "grant-copy/": _OF_GRANT,
    "grant-ended/": _OF_GRANT,
    "standing/": _OF_GRANT,
    "invite/": RecordKind(Payer.ADMINISTRATOR, "one for each join token"),
    "invite-use/": RecordKind(Payer.PARENT, "the uses that a join token allows"),
    "bearer-token/": RecordKind(Payer.ADMINISTRATOR, "one for each bearer token"),
    "authorship/": RecordKind(
        Payer.PARENT, "one for each token, temporary grant, site, member and administrator"
    ),
    "retired-author/": _OF_MEMBER,
    "link/site/": RecordKind(Payer.ADMINISTRATOR, "one for each site that it has invited or joined"),
    "link/token/": RecordKind(Payer.ADMINISTRATOR, "one for each token of a link"),
    "link/voters/": RecordKind(Payer.PARENT, "one for each site"),
    "link/roots/": RecordKind(Payer.PARENT, "one for each site"),
    "link/next-key/": RecordKind(Payer.PARENT, "one for each site"),
    "link/revoked/": RecordKind(Payer.PARENT, "one for each site"),
    "rules": RecordKind(Payer.ADMINISTRATOR, "one record"),
    "rules-planned": RecordKind(Payer.ADMINISTRATOR, "one record"),
    "rules-earlier/": RecordKind(Payer.ADMINISTRATOR, "one for each retained revision"),
    "rules-rotated": _ONE,
    "policy": _ONE,
    "logins": _ONE,
    "first-epoch": _ONE,
    "epochs/": RecordKind(Payer.VOTERS, "one for each retained key rotation"),
    "keys/": RecordKind(Payer.VOTERS, "one for each key that they share"),
    "voters/": RecordKind(Payer.VOTERS, "a fixed set of records"),
}


def kind_of(key: str) -> RecordKind:
    """Return the kind of the record with a key.

    :raises WiringError: if nobody pays for it
    """
    first, _, rest = key.partition("/")
    for name in (key, f"{first}/", f"{first}/{rest.partition('/')[0]}/"):
        if (kind := RECORD_KINDS.get(name)) is not None:
            return kind
    raise WiringError(
        f"nobody pays for the record {key[:60]!r} of the control log",
        fix="declare its payer in RECORD_KINDS",
        item="key",
    )
