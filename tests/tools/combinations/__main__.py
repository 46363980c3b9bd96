"""Runs the rows of one engine that have no current, passing result, and writes the tables after
each.
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from tools.combinations import pages, results
from tools.combinations.run import DEPLOYMENTS, Runner
from tools.combinations.table import rows_of

from kvpoll.harness.servers.server import Refused


def main():
    parser = argparse.ArgumentParser("combinations", description=__doc__)
    parser.add_argument("engine", choices=DEPLOYMENTS)
    parser.add_argument(
        "--rows", nargs="+", type=int, metavar="N", help="only these, as the report numbers them"
    )
    parser.add_argument("--again", action="store_true", help="also run the rows that have passed")
    parser.add_argument(
        "--others",
        action="store_true",
        help="likewise, and run every case with all three connectors",
    )
    given = parser.parse_args()
    rows = dict(enumerate(rows_of(given.engine), 1))
    if not set(given.rows or ()) <= rows.keys():
        parser.error(f"{given.engine} has the rows 1 to {len(rows)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # which ends the servers
    runner, has_failed = (
        Runner(given.engine, Path(tempfile.mkdtemp(prefix="kvpoll-combinations-"))),
        False,
    )
    for number in given.rows or rows:
        row = rows[number]
        records = runner.stored()
        print(f"row {number} of {len(rows)}: {row.name}", flush=True)
        record = records.pop(row.name, None)
        if (
            given.again
            or given.others
            or not record
            or not runner.is_current(record)
            or results.failures(record, records)
        ):
            try:
                record = runner.run(row, records, given.others)
            except (RuntimeError, Refused) as error:
                print(error)
                record = {
                    **runner.versions,
                    results.KVPOLL: {},
                    "checks": {"The servers start and serve": "no"},
                }
            results.store(row.name, record)
        pages.write()
        failures = results.failures(record, records)
        print(
            *(f"  FAILED {case}: {why}" for case, why in failures.items())
            if failures
            else ["  passed"],
            sep="\n",
        )
        has_failed |= bool(failures)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
