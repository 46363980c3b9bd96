"""The fuzzer on the transformers example, and on two mistakes that an embedding can make: make
test-planted.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest
from support import processes

EXAMPLE = Path(__file__).parents[3] / "examples" / "transformers_serving"
ADMIT = """\
    async with endpoint.admit(
        room, bootstrap, on_pages_reusable=freeing(engine, request)
    ) as transfer:
"""
PUBLISH = "expect=digest(prompt))\n"
FREES_AT_FAILED = (
    PUBLISH
    + "        if await transfer.reached(KVPoll.Success) == KVPoll.Failed:\n            engine.free(request)\n"
)
NEVER_RELEASES = "    if transfer := endpoint.admit(room, bootstrap, on_pages_reusable=freeing(engine, request)):\n"


@pytest.mark.parametrize(
    ("old", "new", "cases", "broken"),
    [
        (ADMIT, ADMIT, 200, None),
        (PUBLISH, FREES_AT_FAILED, 200, "S1"),
        (ADMIT, NEVER_RELEASES, 2, "R1"),
    ],
    ids=["unchanged", "frees at Failed", "forgets the release"],
)
def test_a_search_finds_only_a_planted_mistake(tmp_path, old, new, cases, broken):
    handover = shutil.copytree(EXAMPLE, tmp_path / "example") / "handover.py"
    assert handover.read_text().count(old) == 1
    handover.write_text(handover.read_text().replace(old, new))
    command = [
        sys.executable,
        "-m",
        "kvpoll",
        "fuzz",
        "fuzzed.py:Example",
        "--cases",
        cases,
        "--json",
    ]
    done = processes.run(command, status=1 if broken else 0, cwd=handover.parent, limit_s=1800)
    report = json.loads(done.stdout)
    found = {each["invariant"] for finding in report["findings"] for each in finding["violations"]}
    assert report["loaded"] and (broken in found if broken else not found)
