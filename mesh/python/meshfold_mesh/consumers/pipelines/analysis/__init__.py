"""What follows from the operators of a graph: their dependencies, lookback, state and progress."""
