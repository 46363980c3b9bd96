"""The stored outcomes, and the rule that says whether a row has passed.

A row's record has, for each contender that has run, the outcome of each case: RIGHT, or "kind:
details".
"""

import json
from pathlib import Path

FILE = Path(__file__).parents[3] / "reports" / "results" / "combinations.json"
CONTENDERS = KVPOLL, BUILT_IN, LAST_RELEASE = "kvpoll", "built-in", "last release"
OTHERS = CONTENDERS[1:]
RIGHT = "right"


def load():
    """Return the records by the engine's release, such as "vllm 0.32.0", and by row name."""
    return json.loads(FILE.read_text(encoding="utf-8")) if FILE.exists() else {}


def store(name, record):
    by_release = load()
    records = by_release.get(record["engine"], {}) | {name: record}
    by_release[record["engine"]] = dict(sorted(records.items()))
    new = FILE.with_suffix(".new")
    new.write_text(json.dumps(dict(sorted(by_release.items())), indent=1) + "\n", encoding="utf-8")
    new.replace(FILE)


def kind_of(outcome):
    return outcome.partition(":")[0]


def missed(outcomes):
    """The cases that were not right."""
    return [case for case, outcome in outcomes.items() if outcome != RIGHT]


def comparison(record, case, records):
    """The record with the others' outcomes of a case that kvpoll has missed, or None if they must
    still run.

    Another row's will do for an outcome that does not depend on the deployment: the same refusal as
    invalid or unimplemented, or the very same wrong answer.
    """
    kind = kind_of(record[KVPOLL][case])
    is_general = kind.startswith(("HTTP 4", "HTTP 501", "wrong"))
    for each in (record, *(records.values() if is_general else ())):
        is_alike = (
            each["engine"] == record["engine"] and kind_of(each[KVPOLL].get(case, "")) == kind
        )
        if is_alike and all(case in each.get(other, {}) for other in OTHERS):
            return each
    return None


def failures(record, records):
    """The failed checks, and the cases that kvpoll has missed unless both others are known to miss
    them too.
    """
    found = {check: record["checks"][check] for check in missed(record["checks"])}
    for case in missed(record[KVPOLL]):
        theirs = comparison(record, case, records)
        if theirs is None or any(theirs[other][case] == RIGHT for other in OTHERS):
            found[case] = record[KVPOLL][case]
    return found
