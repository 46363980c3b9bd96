"""Prints what the importable kvpoll does with every history. It takes some minutes.

The output is ``pinned.csv``, or for a release a file in ``released/``:

    mkdir /tmp/release && git archive COMMIT | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release/src:tests .venv/bin/python tests/integration/histories/record_histories.py
"""

import logging
import sys

from support.histories import DEPLOYMENTS, histories

ROOMS_AT_ONCE = 400
"""Fewer than a decode rank's limits on its lookups, so that the histories stay independent."""


def main():
    logging.disable(logging.CRITICAL)
    from integration.histories.history_player import play

    rows = {history: [] for history in histories()}
    for deployment in DEPLOYMENTS:
        print(*deployment, file=sys.stderr)
        allowed = list(filter(deployment.allows, rows))
        outcomes = {}
        for first in range(0, len(allowed), ROOMS_AT_ONCE):
            batch = allowed[first : first + ROOMS_AT_ONCE]
            outcomes.update(zip(batch, play(deployment, batch), strict=True))
        for history, row in rows.items():
            row.append(outcomes.get(history, "----"))
    print("history", *("/".join(deployment) for deployment in DEPLOYMENTS), sep=",")
    for history, row in rows.items():
        print(" ".join(history), *row, sep=",")


if __name__ == "__main__":
    main()
