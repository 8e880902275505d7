"""One run of a pipeline, from its checkpoint to its stop."""
