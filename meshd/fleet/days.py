"""A day as people and spreadsheets write it. Pure.

Invariant: what may be two different days is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, timedelta

_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september",
    "october", "november", "december",
)  # fmt: skip
_TIME = re.compile(r"(,? |t)\d{1,2}:\d\d.*")
_FILLER = re.compile(r"(?<=\d)(st|nd|rd|th)\b|^(mon|tue|wed|thu|fri|sat|sun)[a-z]*")
_EITHER_WAY = re.compile(r"(\d\d?)[-/](\d\d?)[-/](\d\d|\d{4})\b.*")
_SERIAL_ZERO = date(1899, 12, 30)  # A spreadsheet counts days from here.


def settled(column: Iterable[str]) -> dict[str, str]:
    """Return days such as 03/02/2027 in a form that has one meaning, if the column shows which.

    31/01/2027 in another row says that the day comes first.
    """
    found = [match for cell in column if (match := _EITHER_WAY.fullmatch(cell))]
    places = {place for match in found for place in (1, 2) if int(match[place]) > 12}
    if len(places) != 1:
        return {}
    (day,) = places
    return {one[0]: f"{one[day]}.{one[3 - day]}.{one[3]}" for one in found}


def day_of(text: str) -> date:
    """Return the day that a cell means.

    Raises:
        ValueError: it means none, or may mean two; the message follows the cell in a sentence.
    """
    plain = _FILLER.sub("", _TIME.sub("", text.lower()))
    if re.fullmatch(r"[4-6]\d{4}([.,]\d+)?", plain):
        return _SERIAL_ZERO + timedelta(days=int(plain[:5]))
    days = set()
    for year, month, day in _readings(plain):
        with suppress(ValueError):
            days.add(date(int(year) + (2000 if len(year) == 2 else 0), int(month), int(day)))
    found = sorted(day for day in days if day.year >= 2000)
    if not found:
        raise ValueError("is not a day: write it like 2027-01-31")
    if len(found) > 1:
        raise ValueError(f"may be {found[0]} or {found[1]}: write one of these")
    return found[0]


def _readings(plain: str) -> list[tuple[str, str, str]]:
    """Return year, month and day in each order that people use for this form."""
    if re.fullmatch(r"\d{8}", plain):
        return [(plain[:4], plain[4:6], plain[6:])]
    parts = re.findall(r"\d{1,4}|[a-z]+", plain)
    if len(parts) != 3:
        return []
    first, second, third = (_month(part) or part for part in parts)
    if first.isdigit() and len(first) == 4:
        return [(first, second, third)]
    if _month(parts[0]):
        return [(third, first, second)]
    if _month(parts[1]) or "." in plain:
        return [(third, second, first)]
    return [(third, second, first), (third, first, second)]


def _month(word: str) -> str:
    numbers = (at for at, name in enumerate(_MONTHS, 1) if len(word) > 2 and name.startswith(word))
    return str(next(numbers, ""))
