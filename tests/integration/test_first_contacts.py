"""A sample of ``make contacts``: real endpoints, with drawn names, delays and restarts."""

from importlib.util import find_spec

import pytest
from support import processes, release_source
from tools.contacts import runs, search
from tools.contacts.cases import PATHS, case_of

SHOWN_BY = {
    runs.KEEPS_PREFILL: (8, "double-reads"),
    runs.REVOKES: (3, "double-reads"),
    runs.UNTOLD: (38, "double-writes"),
}
"""A seed and a path on which 0.10.0 has each of its faults."""

HUNG_PREFILL = 48
HUNG_DECODE = 43
"""Seeds in which an engine is lost while its connections stay open."""

LIBRARIES = [name for name, path in PATHS.items() if path.needs == "libraries"]


@pytest.mark.parametrize(
    ("seed", "path"),
    [
        *SHOWN_BY.values(),
        pytest.param(38, "shm", marks=pytest.mark.slow),
        pytest.param(15, "tcp", marks=pytest.mark.slow),
        pytest.param(HUNG_PREFILL, "tcp", marks=pytest.mark.slow),
        pytest.param(HUNG_DECODE, "tcp", marks=pytest.mark.slow),
        pytest.param(HUNG_PREFILL, "mooncake-sends", marks=pytest.mark.engines),
        *(pytest.param(3, path, marks=pytest.mark.engines) for path in LIBRARIES),
    ],
)
def test_every_request_succeeds_and_a_lost_peer_leaves_nothing(tmp_path, seed, path):
    if path in LIBRARIES and find_spec("mooncake") is None:
        pytest.skip("needs NIXL and Mooncake: make engines")
    assert runs.play(case_of(seed), PATHS[path], tmp_path / "log", search.LIMIT_S) is None


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("fault", runs.KNOWN)
def test_the_sample_finds_each_fault_of_the_release_that_had_them(tmp_path, fault):
    release_source.unpacked(search.COMMIT, tmp_path)  # It skips the test without the history.
    seed, path = SHOWN_BY[fault]
    arguments = [1, "--released", "--first-seed", seed, "--paths", path, "--out", tmp_path]
    command = processes.python("-m", "tools.contacts.search", *arguments)
    done = processes.run(command, variables=processes.WITH_SUPPORT, status=1)
    assert f"{seed} {path}: {fault};" in done.stdout
