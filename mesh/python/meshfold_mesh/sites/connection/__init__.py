"""Carries the messages of a link through a relay: reliably, in order, and within a budget."""
