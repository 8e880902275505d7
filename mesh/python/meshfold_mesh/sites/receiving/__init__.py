"""Receives the bundles of incoming routes, and stores them in mirrors."""
