"""Feeds the ledger of each stream, and finds, reports and recovers from losses at the broker."""
