"""The read path: `LogReader` verifies, decrypts and deduplicates stored batches. It needs no graph."""

__all__ = ()
