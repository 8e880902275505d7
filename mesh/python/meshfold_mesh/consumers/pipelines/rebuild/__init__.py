"""Restores or rebuilds the state of a pipeline, and omits the results that it has already published."""
