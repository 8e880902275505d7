"""What crosses a link besides events: calls, queries, revocations and format levels."""
