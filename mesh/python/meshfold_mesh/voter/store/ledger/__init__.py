"""Counts each stored entry, rejects those that were not authorised, and states what a route has."""
