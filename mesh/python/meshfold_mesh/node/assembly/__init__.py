"""Creates the components of a node, one group in each module, and starts them. Only `Session` uses this."""
