"""Keeps routes within their retention, and nodes within their quotas."""
