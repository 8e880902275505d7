"""Records the gaps of a pipeline, and tells its stages what their state lacks."""
