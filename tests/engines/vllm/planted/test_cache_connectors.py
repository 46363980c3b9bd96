"""A search finds each mistake that is planted in a cache connector: make test-planted."""

import pytest
import vllm.model_executor.models.llama
import vllm.v1.engine.core  # noqa: F401  (each search is forked from here, and so need not import these)
from engines.vllm.fuzzing import cache_mistakes

from kvpoll.testing import fuzz, replay


@pytest.mark.parametrize(
    "name",
    ["NeverFlushes", "IgnoresFileErrors", "LoadsTooSoon", "StoresBeforeThePass", "HidesLoadErrors"],
)
def test_a_planted_mistake_gives_wrong_kv_in_a_case_that_the_connector_passes(name):
    mistaken = getattr(cache_mistakes, name)
    report = fuzz(mistaken, seed=7, cases=1000, until=lambda finding: "S5" in finding.broken)
    (found, *_) = (each for each in report.findings if "S5" in each.broken)
    print(f"{name}: found within {report.cases} cases")
    assert not replay(mistaken.config, found.case).broken


@pytest.mark.parametrize("name", ["FindsNothing", "StoresOneBlock", "BlindAfterReset"])
def test_a_cache_that_silently_misses_is_found(name):
    mistaken = getattr(cache_mistakes, name)
    report = fuzz(mistaken, seed=7, cases=300, until=lambda finding: finding.evidence.missed)
    (found, *_) = (each for each in report.findings if each.evidence.missed)
    print(f"{name}: found within {report.cases} cases")
    assert found.broken == ["S10"] and not replay(mistaken.config, found.case).broken
