"""The figures of a node that is well."""

from __future__ import annotations

from typing import Any

BRIDGE: dict[str, Any] = {
    "route": "edge/thermal/raw",
    "dir": "in",
    "state": "ready",
    "events": 7,
    "frames": 2,
    "pending": 0,
    "dropped": {"link_loss": 3},
    "stalled_s": 0.0,
    "keys_evicted": 0,
    "rate_hz": 1.0,
    "latency": {"bounds_s": [0.1, 1.0], "counts": [4, 2, 1], "sum_s": 2.5},
}
WELL: dict[str, Any] = {
    "node": "hub",
    "mesh": "local",
    "id": "ab",
    "incarnation": "cd",
    "started_ms": 1000,
    "connected": True,
    "grants": 2,
    "grants_expire_ms": 5000,
    "expires_ms": {"identity": 9000},
    "echo_age_s": 0.4,
    "members": [{"name": "edge", "alive": True, "age_s": 0.2}],
    "bridges": [BRIDGE],
    "queues": [
        {
            "route": "edge/thermal/raw",
            "kind": "stream",
            "edges": 2,
            "depth": 5,
            "dropped": {"overflow_oldest": 9},
        }
    ],
    "rejected": {"sig": 4},
    "denials": 1,
    "failures": 0,
    "transport": {"published": 3},
    "spans": {"recorded": 6, "exported": 5, "failed": 1, "dropped": 0},
    "traces": {"edge/thermal/raw": "ef" * 16},
    "groups": [{"group": "control", "leader": "hub", "term": 3}],
}
