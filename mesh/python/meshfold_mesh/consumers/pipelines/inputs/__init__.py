"""Reads the inputs of a pipeline, and turns them into work items."""
