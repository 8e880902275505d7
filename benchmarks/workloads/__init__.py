"""Workloads that others have designed, each beside a peer in the same run. Linux only."""
