"""The `signal` family: digital signal processing, built on NumPy and SciPy.

It contains filters, spectra and measurements for signals that arrive in blocks of samples.
"""

__all__ = ()
