"""How a test waits for something that another thread or process does."""

import time

LIMIT_S = 30.0
"""Only a failing test waits this long, so the limit leaves room for a busy machine."""

PAUSE_MIN_S = 0.001
PAUSE_MAX_S = 0.05


def until(condition, what="", limit_s=LIMIT_S, pause=time.sleep):
    """Wait until ``condition()`` is true, and return its value.

    Raises TimeoutError after ``limit_s`` of wall time.

    what: describes the condition in that error. It can be a function, which then describes the
        final state.
    pause: is called between two checks, with the seconds to wait. A test that drives a loop itself
        turns it here.
    """
    began_s = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began_s
        if waited_s > limit_s:
            description = what() if callable(what) else what
            raise TimeoutError(f"not within {limit_s:g} s: {description or 'the condition'}")
        # The pause grows with the wait, so that a short wait ends promptly and a long one leaves
        # the CPU to others.
        pause(min(PAUSE_MAX_S, max(PAUSE_MIN_S, waited_s / 20)))
    return value
