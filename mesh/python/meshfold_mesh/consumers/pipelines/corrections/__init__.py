"""Repairs: a pipeline recomputes the results that late input has made wrong, and publishes the difference."""
