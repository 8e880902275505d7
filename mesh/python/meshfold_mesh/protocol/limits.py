"""The default budgets of members, producers and sites, which `rules.toml` can raise.

Create a budget with `me.budgets.create(LIMIT)`. The party is the name of a node, or `@SITE` for another site.
`docs/concepts/security.md` lists every limit of this module.
"""

from typing import Final

from meshfold_core.budget import Limit
from meshfold_core.errors import QueueFull, TooLarge
from meshfold_mesh.protocol.paging import ROUTES_MAX
from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = (
    "API_OPEN_REQUESTS",
    "API_PRODUCERS",
    "API_RESOURCES",
    "API_WORK",
    "CONSUMERS",
    "FAILOVER_CONSUMERS",
    "HEARTBEAT_BYTES",
    "INVALID_BYTES",
    "INVALID_VALUES",
    "LINK_LIMITS",
    "LIVE_RECORD_BYTES",
    "NO_ROLE_RECORD_BYTES",
    "OPEN_ADMISSIONS",
    "OPEN_CALLS",
    "OPEN_REQUESTS",
    "PAYLOAD_WAIT_MS",
    "READERS",
    "RECORD_BYTES",
    "RELAYED_REQUESTS",
    "REPLAYED_HANDSHAKES",
    "REPLICAS",
    "REQUEST_BYTES",
    "REQUEST_WORK",
    "RESENT_PAGES",
    "REWIND_RECORD_BYTES",
    "ROLE_LIMITS",
    "ROUTES",
    "SITE_ADMISSIONS",
    "SITE_CALLS",
    "SITE_CALL_BYTES",
    "SITE_HANDSHAKES",
    "SITE_JOURNAL",
    "SITE_OPEN_CALLS",
    "SITE_REVOCATIONS",
    "SITE_STATEMENTS",
    "SITE_VOTER_CHANGES",
    "WATCHES",
)

_MIB: Final = 1024 * 1024

#: The limits that `budgets` can raise in a role and in a link, by name.
ROLE_LIMITS: Final[dict[str, Limit]] = {}
LINK_LIMITS: Final[dict[str, Limit]] = {}


def _of_role(limit: Limit) -> Limit:
    ROLE_LIMITS[limit.name] = limit
    return limit


def _of_link(limit: Limit) -> Limit:
    LINK_LIMITS[limit.name] = limit
    return limit


# A member, at each node.

#: See `meshfold_mesh.rpc.request_work`.
REQUEST_WORK: Final = _of_role(Limit("request_work", "work units", 500_000, per_s=500_000))
#: A large request or call counts once for each `REQUEST_BYTES`.
OPEN_REQUESTS: Final = _of_role(Limit("open_requests", "open requests", 1024, total=8192))
OPEN_CALLS: Final = _of_role(Limit("open_calls", "open calls", 2048, total=4096))
REQUEST_BYTES: Final = 16 * 1024
#: This allows the counters of 20,000 routes to change twice a second.
HEARTBEAT_BYTES: Final = _of_role(Limit("heartbeat_bytes", "bytes of heartbeats", 32 * _MIB, per_s=4 * _MIB))
RESENT_PAGES: Final = _of_role(Limit("resent_pages", "pages of missed frames", 128, per_s=2))
RELAYED_REQUESTS: Final = _of_role(Limit("relayed_requests", "relayed key requests", 64, per_s=4))

# A member, at the voters.

_REMOVE_UNUSED: Final = "remove what is unused with `meshfold route purge` and `meshfold consumer unregister`"
#: With its copies and caches, a record takes up to seven times its size in the leader's memory.
RECORD_BYTES: Final = _of_role(
    Limit("record_bytes", "bytes of records", 64 * _MIB, total=512 * _MIB, fix=_REMOVE_UNUSED, error=TooLarge)
)
LIVE_RECORD_BYTES: Final = _of_role(
    Limit(
        "live_record_bytes",
        "bytes of declarations of live routes",
        32 * _MIB,
        total=64 * _MIB,
        fix="use keys instead of routes, or remove unused ones with `meshfold route purge`",
        error=TooLarge,
    )
)
NO_ROLE_RECORD_BYTES: Final = Limit(
    "no_role_record_bytes",
    "bytes of records",
    6 * _MIB,
    fix=f"give it a role in rules.toml, or {_REMOVE_UNUSED}",
    error=TooLarge,
)
ROUTES: Final = _of_role(
    Limit(
        "routes",
        "durable routes",
        ROUTES_MAX // 2,
        total=MESH_ROUTES_MAX,
        fix=f"use keys instead of routes, {_REMOVE_UNUSED}",
        error=TooLarge,
    )
)
CONSUMERS: Final = _of_role(
    Limit("consumers", "durable consumers", 16_384, total=32_768, fix=_REMOVE_UNUSED, error=TooLarge)
)
#: A reader may get all supersessions in one response, so the rules cannot raise this. The linked sites have
#: as much again.
REWIND_RECORD_BYTES: Final = Limit(
    "rewind_record_bytes",
    "bytes of records of rewinds",
    192 * 1024,
    total=384 * 1024,
    fix="shorten the retention of its routes with recomputed results, or remove them with"
    " `meshfold route purge`",
    error=TooLarge,
)
#: JetStream consumers. The stream allows more: those of the voters, and those that a voter has not seen yet.
READERS: Final = _of_role(
    Limit("readers", "readers of durable routes", 12_288, total=24_576, fix="close some of its readers")
)
FAILOVER_CONSUMERS: Final = _of_role(
    Limit(
        "failover_consumers",
        "consumers with failover",
        256,
        fix="declare some on other nodes",
        error=QueueFull,
    )
)
REPLICAS: Final = _of_role(
    Limit(
        "replicas",
        "replicas",
        64,
        fix="find unused ones with `meshfold node ls` and retire them",
        error=TooLarge,
    )
)
#: Requests that wait for a change of the control log or the member list. Further ones return immediately.
WATCHES: Final = _of_role(Limit("watches", "open watches", 32, total=256))


# A producer, at each consumer.

_INVALID_FIX: Final = "its further invalid values are skipped and stay in the route. Fix the producer"
INVALID_VALUES: Final = _of_role(
    Limit("invalid_values", "dead letters with invalid values", 10_000, total=20_000, fix=_INVALID_FIX)
)
INVALID_BYTES: Final = _of_role(
    Limit(
        "invalid_bytes",
        "bytes of dead letters with invalid values",
        4 * _MIB,
        total=8 * _MIB,
        fix=_INVALID_FIX,
    )
)


# A producer or a linked site, at each node that reads its events.

#: See `meshfold_mesh.live.payloads.waits`.
PAYLOAD_WAIT_MS: Final = _of_role(
    _of_link(
        Limit(
            "payload_wait_ms",
            "ms of waiting for its lazy payloads",
            30_000,
            per_s=100,
            fix="it is treated as offline until the budget has refilled. Check the producer and its network",
        )
    )
)


# A bearer token, at each node that serves the HTTP API.

#: A request costs 10 units, and one more for each KiB. Operations that involve other nodes cost more.
API_WORK: Final = _of_role(
    Limit("api_work", "work units", 40_000, per_s=20_000, fix="send fewer requests, with larger batches")
)
API_OPEN_REQUESTS: Final = _of_role(
    Limit("api_open_requests", "open requests and streams", 128, total=512, fix="close some of its streams")
)
API_RESOURCES: Final = _of_role(
    Limit("api_resources", "routes and consumers", 64, fix="use keys instead of routes", error=TooLarge)
)
#: Every consumer of a route keeps the sequence numbers of each producer in its checkpoint.
API_PRODUCERS: Final = _of_role(
    Limit("api_producers", "new producer ids", 256, per_s=1, fix="use one producer id for many batches")
)

# Another site.

#: Calls, write requests, queries and parts of payloads.
SITE_CALLS: Final = _of_link(Limit("calls", "calls", 500, per_s=500))
#: A large call counts once for each `SITE_CALL_BYTES` of its request.
SITE_OPEN_CALLS: Final = _of_link(Limit("pending_calls", "pending calls", 256))
SITE_CALL_BYTES: Final = 32 * 1024
#: Received bytes that are not in the store yet. The link's `store` replaces this amount.
SITE_JOURNAL: Final = Limit(
    "journal_bytes", "bytes in the journal", 1024 * _MIB, fix="check the store, or raise `store` of its link"
)
_RELAY_FIX: Final = "check who can connect to the relay"
#: Replies to the newest hello of a site. Earlier hellos have their own budget, since anyone can replay them.
SITE_HANDSHAKES: Final = Limit("handshakes", "handshakes", 32, per_s=0.1, fix=_RELAY_FIX)
REPLAYED_HANDSHAKES: Final = Limit("replayed_handshakes", "handshakes", 16, per_s=0.01, fix=_RELAY_FIX)
#: Queries to the voters about a site that is not linked. Sites without a valid token also share one budget.
SITE_ADMISSIONS: Final = Limit(
    "admissions", "attempts to join", 8, per_s=0.1, fix=f"invite it again, stop it, or {_RELAY_FIX}"
)
#: The party is a token.
OPEN_ADMISSIONS: Final = Limit("open_admissions", "pending attempts to join", 16, total=32)
#: Lists of revoked producers and of voters. Each costs a query to the voters, and can change the control log.
SITE_REVOCATIONS: Final = Limit("revocations", "reports of revocations", 16, per_s=0.1)
#: Each can cause two writes to the control log. A link that starts hands over one for each channel.
SITE_STATEMENTS: Final = Limit("route_statements", "route statements", 512, per_s=1)
#: Changes of a site's voters, each of which can rotate the keys of the routes that it receives.
SITE_VOTER_CHANGES: Final = Limit("voter_changes", "changes of its voters", 16, per_s=0.001)
