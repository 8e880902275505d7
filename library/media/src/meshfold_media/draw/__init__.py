"""The `draw` family: 2D graphics, built on Pillow."""
