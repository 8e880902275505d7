"""A whole mesh in one process, on simulated time."""
