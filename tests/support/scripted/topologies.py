"""Parts of a scenario's ``[topology]`` table, which cases combine with ``|``."""

from itertools import product

SHAPES = {
    "pair": {},
    "tp 1 to 2": {"decode": {"tp": 2}},
    "tp 2 to 1": {"prefill": {"tp": 2}},
    "mla": {"prefill": {"tp": 2}, "mla": True},
    "pp": {"prefill": {"pp": 2}},
    "dp by room": {"prefill": {"dp": 2}},
    "dp by lookup": {
        "prefill": {"dp": 2, "tp": 2},
        "decode": {"tp": 2},
        "load_balance": "total_requests",
    },
    "groups": {
        "groups": {"window": {"tokens": 1024}, "draft": {"optional": True, "on": "prefill"}}
    },
}

UNCOUNTED = {"counts_attempts": False}
COUNTING = {"counted": {"counts_attempts": True}, "uncounted": UNCOUNTED}
"""Whether the engines give their ranks the number of each attempt."""

LOOKUP = {"prefill": {"dp": 2}, "load_balance": "total_requests"} | UNCOUNTED
"""Decode has to look up the prefill DP rank of each request."""

TWO_DECODES = {"decode": {"count": 2}}
TCP = {"transport": "tcp"}


def settings_of(shapes):
    """Return each of these shapes with and without attempt numbers, by a name for the case."""
    return {
        f"{shape}, {counting}": SHAPES[shape] | COUNTING[counting]
        for shape, counting in product(shapes, COUNTING)
    }


ALL_SETTINGS = settings_of(SHAPES)
