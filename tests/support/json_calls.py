"""The loop of a child process that takes method calls as JSON lines, and answers each with one."""

from __future__ import annotations

import json
import os
import sys
from typing import Any


def serve(rank: Any) -> None:
    """Call the methods that standard input names, until it ends or one of them was ``close``."""
    # The answers keep the real standard output; what an engine prints goes to standard error.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        arguments = json.loads(line)
        method = arguments.pop("do")
        try:
            answer = getattr(rank, method)(**arguments)
        except Exception as error:
            answer = {"error": type(error).__name__, "said": str(error)}
        print(json.dumps(answer), file=answers, flush=True)
        if method == "close":
            break
    answers.close()
