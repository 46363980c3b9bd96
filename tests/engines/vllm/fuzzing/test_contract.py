"""The rules of vLLM's connector interface tell apart mistakes that fail the same assertion of its
scheduler.
"""

import json
import re

import pytest

from kvpoll.fuzzing.api import replay_all
from kvpoll.fuzzing.case import Abort, Case, Request, Setup, Wait
from kvpoll.fuzzing.findings.markdown import report

RULES = {
    1: None,
    2: "P: reporting finished_sending twice",
    3: "D: reporting finished_sending unless request_finished has returned True",
    4: "P: reporting finished_recving without an asynchronous load",
    5: "P: an asynchronous load of 0 tokens",
    6: "P: matching tokens that the request does not have",
}


@pytest.mark.ci
def test_each_broken_rule_is_a_cause_of_its_own_with_a_report():
    config = {
        "kv_connector": "BreaksRules",
        "kv_connector_module_path": "engines.vllm.fuzzing.rule_breaker",
    }
    aborted = Case(
        steps=(Request(), Wait(until="transfer"), Abort("decode")),
        setup=Setup(options=("saving_partner",)),
    )
    *found, both = replay_all(config, [*(Case(steps=(Request(room),)) for room in RULES), aborted])
    assert [each.causes[0].symptom if each.causes else None for each in found] == list(
        RULES.values()
    )
    assert [each.symptom for each in both.causes] == [
        "D: reporting both finished_recving and finished_sending"
    ]
    (twice,) = found[1].causes
    assert twice.code == "get_transfer_results (fuzzing/rule_breaker.py)" and not both.causes[
        0
    ].matches(twice)
    text = report(found[1], json.dumps(config))
    assert (
        len(re.findall(r"7002  BreaksRules.get_transfer_results\(\) → finished_sending", text)) == 2
    )
    assert all(
        each in text for each in ("vllm serve", "--block-size=16", "assert req_id in self.requests")
    )


@pytest.mark.parametrize("read_mode", [False, True])
@pytest.mark.ci
def test_moriio_moves_kv_over_the_stand_in(read_mode):
    config = {
        "kv_connector": "MoRIIOConnector",
        "kv_connector_extra_config": {"read_mode": read_mode},
    }
    (found,) = replay_all(config, [Case(steps=(Request(tokens=70),))])
    assert not found.violations and "WriteLanded" in {type(each).__name__ for each in found.events}
