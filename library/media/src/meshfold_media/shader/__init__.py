"""The `shader` family: materials as networks of nodes, which compile to WGSL."""
