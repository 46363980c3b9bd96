"""Starts both sides of one case, and prints the larger of their costs.

    PYTHONPATH=tests python -m tools.bench.long_prompts.measure kvpoll|sglang CASE

CASE is a ``Case`` as JSON. This is a process of its own so that both sides can share one network
namespace, which the subject "sglang" needs.
"""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack

from tools.bench import children
from tools.bench.children import Child
from tools.bench.long_prompts.case import Case, Cost


def measure(subject: str, case: Case) -> Cost:
    with ExitStack() as stack:
        sides = []
        address = ""
        for name in ("prefill", "decode"):
            arguments = (subject, name, json.dumps(case), address)
            side = Child(stack, children.command(sys.executable, "long_prompts.side", *arguments))
            stack.callback(side.kill)
            sides.append(side)
            address = side.receive()
        for side in sides:
            side.receive()  # "connected"
        for side in sides:
            side.send("begin")
        prefill, decode = (Cost(*side.receive()) for side in sides)
    return Cost(
        seconds=max(prefill.seconds, decode.seconds),
        stall_ms=max(prefill.stall_ms, decode.stall_ms),
        extra_mib=max(prefill.extra_mib, decode.extra_mib),
    )


if __name__ == "__main__":
    children.print_json(measure(sys.argv[1], Case(*json.loads(sys.argv[2]))))
