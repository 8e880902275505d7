"""The family `signal`: filters, spectra and measures of sampled signals, on NumPy and SciPy."""

__all__ = ()
