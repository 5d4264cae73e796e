"""A client's requests after a fault, and the figures that follow from them. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

INTERVAL_S = 0.2
"""Between two requests; so each failed one counts for that long."""


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """The failed requests to one application, in seconds after the fault.

    Args:
        last_failed_s: until the last failed request; 0 if none failed.
        failed_s: in all.
        spans: (from, to) of each stretch in which all requests failed.
    """

    last_failed_s: float
    failed_s: float
    spans: tuple[tuple[float, float], ...]


def summarize(requests: Iterable[tuple[float, bool]]) -> Outage:
    """Return the outage among (seconds after the fault at which it was sent, whether it succeeded).

    Requests from before the fault do not count. A client that was late leaves no gap in a stretch.
    """
    spans: list[tuple[float, float]] = []
    is_failing = False
    for sent_s, succeeded in sorted(one for one in requests if one[0] >= 0):
        if not succeeded:
            began_s = spans.pop()[0] if is_failing else round(sent_s, 2)
            spans.append((began_s, round(sent_s + INTERVAL_S, 2)))
        is_failing = not succeeded
    return Outage(
        last_failed_s=spans[-1][1] if spans else 0.0,
        failed_s=round(sum(end - begin for begin, end in spans), 2),
        spans=tuple(spans),
    )
