"""How many events a pipeline processes at once, what a failure causes, and when a checkpoint is due."""
