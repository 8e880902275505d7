"""The `model` family: triangle meshes, height maps and signed distance fields."""
