"""Scales the raw values of devices in decimal, so that 623 times 0.1 is 62.3 and not 62.300000000000004."""

import functools
import math
from collections.abc import Callable
from decimal import Decimal

__all__ = ("scaler",)


def _ratio(number: float) -> tuple[int, int]:
    """Return a number as it is printed, as a fraction."""
    return Decimal(repr(number)).as_integer_ratio()


@functools.lru_cache(maxsize=4096)
def scaler(scale: float, offset: float, exponent: int = 0) -> Callable[[float], float]:
    """Return the function that computes the float nearest to `raw * 10**exponent * scale + offset`."""
    if not math.isfinite(scale + offset):
        return lambda raw: raw * scale + offset
    scale_top, scale_bottom = _ratio(scale)
    offset_top, offset_bottom = _ratio(offset)
    power: int = 10 ** abs(exponent)
    scale_top *= power if exponent > 0 else 1
    scale_bottom *= power if exponent < 0 else 1
    factor = scale_top * offset_bottom
    addend = offset_top * scale_bottom
    divisor = scale_bottom * offset_bottom

    def scaled(raw: float) -> float:
        try:
            if isinstance(raw, int):
                return (raw * factor + addend) / divisor
            top, bottom = _ratio(raw)
            return (top * factor + addend * bottom) / (divisor * bottom)
        except OverflowError, ValueError:
            # The raw value or the result is not finite.
            return raw * 10.0**exponent * scale + offset

    return scaled
