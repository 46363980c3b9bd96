"""The ids that an incident gives to the engines."""

from itertools import permutations
from types import SimpleNamespace

from kvpoll.harness.incident import Incident


def test_sglangs_abort_by_prefix_hits_only_one_request():
    incident = SimpleNamespace(_nonce=0xABC)
    ids = [Incident._rid(incident, f"r{number}") for number in range(120)]
    assert [(one, other) for one, other in permutations(ids, 2) if other.startswith(one)] == []
