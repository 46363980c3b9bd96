"""The fuzzer finds a known race in the SGLang release that had it, and its case passes in the next:
make test-upstream.
"""

import json
import os
import subprocess
import sys

import pytest
from support.processes import TESTS
from tools.upstream.upstream_races import RACES
from tools.upstream.upstream_table import PAGE, RELEASES, page

SEARCH = """
import sys
from pathlib import Path
from kvpoll.testing import fuzz
from tools.upstream.upstream_races import RACES

is_shown_by = RACES["25125"].is_shown_by
findings = fuzz("mooncake", sweep="only", cases=80).findings
variants = [variant for finding in findings for variant in finding.variants]
next(filter(is_shown_by, findings + variants)).save(Path(sys.argv[1]))
"""


def python(release, *words):
    """A release that is not unpacked means the installed one."""
    path = os.pathsep.join([str(RELEASES / release), str(TESTS)])
    return subprocess.run(
        [sys.executable, "-P", *words],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=900,
    )


@pytest.mark.engines
def test_the_late_bootstrap_server_of_sglang_25125_is_found_and_is_fixed_in_the_next_release(
    tmp_path,
):
    race, path = RACES["25125"], tmp_path / "finding.jsonl"
    searched = python(race.present, "-c", SEARCH, path)
    assert searched.returncode == 0, searched.stderr
    steps = json.loads(path.read_text().partition("\n")[0])["case"]["steps"]
    assert [(each["kind"], each["target"]) for each in steps] == [("late_start", "bootstrap")]
    assert steps[0]["for_s"] <= 0.5
    replayed = python(race.absent, "-m", "kvpoll", "fuzz", "mooncake", "--replay", path)
    assert replayed.returncode == 0 and "every invariant holds" in replayed.stdout, (
        replayed.stdout + replayed.stderr
    )


def test_the_table_shows_the_stored_results():
    assert PAGE.read_text() == page()


@pytest.mark.engines
@pytest.mark.parametrize("name", ["dp-conflict", "same-room"])
def test_what_the_fuzzer_found_in_kvpoll_stays_fixed(name):
    """One side rejected the request, and the other waited for its timeout (L2)."""
    path = PAGE.with_name("fuzz") / f"kvpoll-{name}.jsonl"
    replayed = python("installed", "-m", "kvpoll", "fuzz", "kvpoll", "--replay", path)
    assert replayed.returncode == 0 and "every invariant holds" in replayed.stdout, (
        replayed.stdout + replayed.stderr
    )
