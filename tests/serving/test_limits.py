"""Rate limits per visitor."""

from __future__ import annotations

import pytest

from preftune.serving.limits import RateLimited, VisitorLimiter


def test_the_window_slides_and_refused_requests_do_not_count() -> None:
    now = [0.0]
    limiter = VisitorLimiter(per_minute=2, clock=lambda: now[0])
    limiter.admit("a")
    now[0] = 20
    limiter.admit("a")
    for now[0], wait in ((30, 30), (59.5, 1)):
        with pytest.raises(RateLimited, match="2 messages a minute") as refused:
            limiter.admit("a")
        assert refused.value.retry_after == wait
    limiter.admit("b")
    now[0] = 60
    limiter.admit("a")
    with pytest.raises(RateLimited, match="in 20 s"):
        limiter.admit("a")


def test_answers_in_progress_are_limited_per_visitor_and_in_total() -> None:
    limiter = VisitorLimiter(concurrent=1, total=2)
    first = limiter.admit("a")
    with pytest.raises(RateLimited, match="still being answered"):
        limiter.admit("a")
    with limiter.admit("b"), pytest.raises(RateLimited, match="many people"):
        limiter.admit("c")
    first.release()
    first.release()
    with limiter.admit("a"), limiter.admit("c"), pytest.raises(RateLimited, match="many people"):
        limiter.admit("d")


def test_a_slot_that_nobody_holds_is_free_again() -> None:
    limiter = VisitorLimiter(concurrent=1)
    limiter.admit("a")
    with limiter.admit("a"), pytest.raises(RateLimited):
        limiter.admit("a")
