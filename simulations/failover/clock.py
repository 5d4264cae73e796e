"""Simulated time."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count


class Clock:
    """Calls functions at their times, in a reproducible order."""

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()

    def after(self, delay_s: float, call: Callable[[], object]) -> None:
        """Call a function later."""
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), call))

    def every(self, first_s: float, interval_s: float, call: Callable[[], object]) -> None:
        """Call a function again and again."""
        self.after(first_s, call)
        self.after(first_s, lambda: self.every(interval_s, interval_s, call))

    def run_until(self, end: float) -> None:
        """Let the time pass."""
        while self._queue and self._queue[0][0] <= end:
            self.now, _, call = heapq.heappop(self._queue)
            call()
        self.now = end
