"""Decides which routes exist, with which schemas, and who writes which of their keys."""
