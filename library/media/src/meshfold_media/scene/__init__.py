"""The `scene` family: off-screen 3D rendering, built on pygfx."""
