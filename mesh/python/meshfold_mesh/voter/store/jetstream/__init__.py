"""The calls with which a voter manages a stream, and reads the headers of its messages."""
