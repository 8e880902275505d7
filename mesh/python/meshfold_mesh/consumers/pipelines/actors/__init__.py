"""Runs the actors in the graph of a pipeline."""
