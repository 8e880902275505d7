"""What one end of a link keeps: its folder, its journal, and the state of each channel."""
