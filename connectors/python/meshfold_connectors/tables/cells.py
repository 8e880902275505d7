"""Rewrites the numbers and dates of a spreadsheet in their standard spelling.

Some cells have two meanings, such as `1,234` and `01/02/2026`. The other cells of their column decide, or the
cell is refused. All other text is left as it is.
"""

import re
from collections.abc import Callable, Collection
from typing import Final, Literal

__all__ = ("DateOrder", "date_order", "decimal_mark", "plain_number", "plain_time")

type DateOrder = Literal["day first", "month first"]

_NUMBER: Final = re.compile(
    r"(?P<whole>[-+]?(?:[1-9]\d{0,2}(?P<group>[.,' \xa0\u202f])\d{3}(?:(?P=group)\d{3})*|\d*))"
    r"(?:(?P<mark>[.,])(?P<rest>\d+(?:[eE][-+]?\d+)?))?",
    re.ASCII,
)
#: Its mark separates either decimals or thousands.
_AMBIGUOUS_NUMBER: Final = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}", re.ASCII)
_DATE: Final = re.compile(
    r"(?P<first>\d{4}|\d\d?)(?P<mark>[-./])(?P<second>\d\d?)(?P=mark)(?P<third>\d{4}|\d\d?)"
    r"(?:(?:T|,? +)(?P<hour>\d\d?)(?P<clock>:\d\d(?::\d\d(?:[.,]\d+)?)?)(?: ?(?P<half>[AP])M)?(?P<zone>.*))?",
    re.ASCII | re.IGNORECASE,
)


def _number(cell: str) -> re.Match[str] | None:
    number = _NUMBER.fullmatch(cell)
    return number if number and (number["group"] or "") != number["mark"] else None


def decimal_mark(cell: str) -> str | None:
    """Return the decimal mark that a cell proves."""
    number = None if _AMBIGUOUS_NUMBER.fullmatch(cell) else _number(cell)
    return number and (number["mark"] or {".": ",", ",": "."}.get(number["group"]))


def plain_number(cell: str, marks: Callable[[], Collection[str]]) -> str:
    """Return a number with a decimal point, and without separators of thousands.

    :param marks: returns the decimal marks of its column
    :raises ValueError: if it can mean two numbers
    """
    if ambiguous := _AMBIGUOUS_NUMBER.fullmatch(cell):
        known = set(marks())
        if ambiguous[1] == "." and "," in known:
            raise ValueError(
                f"{cell} has a point in a column with decimal commas, so it can mean two numbers"
            )
        if ambiguous[1] == "," and len(known) != 1:
            raise ValueError(f"the comma of {cell} can be a decimal comma, or separate thousands")
        return cell.replace(",", "." if "," in known else "")
    if (number := _number(cell)) is None:
        return cell
    whole = number["whole"].replace(number["group"] or " ", "")
    if number["mark"] is None:
        return whole
    return f"{whole}{'' if whole[-1:].isdigit() else '0'}.{number['rest']}"


def date_order(cell: str) -> DateOrder | None:
    """Return the order of day and month that a cell proves."""
    date = _DATE.fullmatch(cell)
    if date is None or len(date["first"]) == 4 or len(date["third"]) != 4:
        return None
    has_day_first = int(date["first"]) > 12
    has_day_second = int(date["second"]) > 12
    return None if has_day_first == has_day_second else "day first" if has_day_first else "month first"


def plain_time(cell: str, orders: Callable[[], Collection[DateOrder]]) -> str:
    """Return a date that has a year of four digits in ISO 8601.

    :param orders: returns the orders of day and month in its column
    :raises ValueError: if it can mean two dates
    """
    date = _DATE.fullmatch(cell)
    if date is None or (len(date["first"]) == 4) == (len(date["third"]) == 4):
        return cell
    year, month, day = map(int, date.group("first", "second", "third"))
    if len(date["third"]) == 4:
        day, year = year, day
        known = {order} if (order := date_order(cell)) else set(orders())
        if len(known) != 1 and day != month:
            raise ValueError(f"{cell:.40} can mean two dates; set fields.time_format")
        if "month first" in known:
            day, month = month, day
    text = f"{year:04}-{month:02}-{day:02}"
    if date["hour"] is None:
        return text
    hour = int(date["hour"])
    if date["half"] and hour <= 12:
        hour = hour % 12 + (12 if date["half"] in "Pp" else 0)
    zone = date["zone"].strip()
    return f"{text}T{hour:02}{date['clock']}{'Z' if zone.upper() in ('UTC', 'GMT') else zone}"
