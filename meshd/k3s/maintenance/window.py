"""Maintenance windows, such as `Sun 02:00-05:00 Europe/Berlin`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo

_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_TIME = r"([01]?[0-9]|2[0-3]|24(?=:00)):([0-5][0-9])"
_WINDOW = re.compile(rf"(?:([A-Za-z][-A-Za-z, ]*) )?{_TIME} ?- ?{_TIME}(?: ([-+\w/]{{1,64}}))?")


@dataclass(frozen=True, slots=True)
class Window:
    """A weekly window. One that passes midnight belongs to the day on which it opens."""

    text: str
    days: frozenset[int]
    opens_min: int
    closes_min: int
    zone: tzinfo

    def is_open(self, wall_ms: int) -> bool:
        """Return whether the window is open at a Unix time."""
        now = datetime.fromtimestamp(wall_ms / 1000, self.zone)
        minute, day = now.hour * 60 + now.minute, now.weekday()
        if self.opens_min < self.closes_min:
            return day in self.days and self.opens_min <= minute < self.closes_min
        if minute < self.closes_min:
            return (day - 1) % 7 in self.days
        return day in self.days and minute >= self.opens_min


def parse_window(given: str) -> Window:
    """Parse `[DAYS] HH:MM-HH:MM [ZONE]`; the defaults are every day and UTC. Raises ValueError."""
    text = " ".join(given.replace("\N{EN DASH}", "-").split())
    if (found := _WINDOW.fullmatch(text)) is None:
        raise ValueError("write days, hours and a time zone: Sat,Sun 02:00-05:00 Europe/Berlin")
    opens, closes = (int(found[at]) * 60 + int(found[at + 1]) for at in (2, 4))
    if opens in (closes, 24 * 60):
        raise ValueError("it never opens; for a whole day write 00:00-24:00")
    days: set[int] = set()
    for span in (found[1] or "Mon-Sun").split(","):
        first, _, last = span.partition("-")
        start, end = _parse_day(first), _parse_day(last or first)
        days.update((start + step) % 7 for step in range((end - start) % 7 + 1))
    shown = text if found[6] else f"{text} UTC"
    return Window(shown, frozenset(days), opens, closes, _parse_zone(found[6] or "UTC"))


def _parse_day(given: str) -> int:
    name = given.strip().lower()
    for number, day in enumerate(_DAYS):
        if name in (day, day[:3]):
            return number
    raise ValueError(f"{given.strip()!r} is not a day; write Mon, Sat,Sun or Mon-Fri")


def _parse_zone(name: str) -> tzinfo:
    if name == "UTC":  # Needs no tzdata.
        return UTC
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - Most daemons never need it.

    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"the time zone {name} is unknown, or tzdata is not installed") from None
