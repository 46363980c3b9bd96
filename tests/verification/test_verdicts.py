"""A sample of `make verdicts`: the tools agree, and the comparison notices if they do not."""

from types import SimpleNamespace

import pytest
from support.markers import quick
from tools.verdicts import compare, defects
from tools.verdicts.cases import Case

from kvpoll.proof.claims import CLAIMS
from kvpoll.sim.explorer import schedule
from kvpoll.spec.protocol import load

AMNESIA = Case("bootstrap-crash", "sglang-1.0.1")

SAMPLE = [
    "bootstrap-crash sglang-1.0.1",
    "late-start sglang-1.0.1",
    "nixl-2107 before-sglang-21299",
    "room-of-two-prefills sglang-1.0.1",
    "generated-17 sglang-0.5.23",
    "generated-1 reference+health-says-alive",
    "generated-16 sglang-1.0.1",
    "vllm-43509 vllm-0.32+early-release-is-dropped,kv_lease_s=480",
    "generated-1001 reference+only-the-server-is-probed,router-waits-for-both-legs,no-deadline-for-the-transfer",
    "generated-38 reference+health-says-alive",
    "dynamo-7489 reference+cancel-tears-down-the-transfer",
    "bootstrap-crash reference+server-restart-is-unnoticed",
    "generated-5042 reference+prefill-found-late-is-not-told",
]


def compared(case):
    findings = compare.simulate(case)
    compare.add_search(findings)
    return findings


@pytest.mark.parametrize("case", quick(SAMPLE, *SAMPLE[:5]))
def test_the_explorer_agrees_with_the_simulator(case):
    findings = compared(Case(*case.split()))
    assert findings.simulated
    assert findings.is_complete
    assert compare.disagreements(findings) == []


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["generated-1021", "write-unsettled", "generated-7007"])
def test_a_failure_that_a_lookup_or_periodic_message_reports_is_no_counterexample(scenario):
    findings = compared(Case(scenario, "reference+router-waits-for-both-legs"))
    assert findings.is_complete
    assert compare.disagreements(findings) == []
    assert "L2" not in findings.passed


@pytest.mark.slow
def test_a_budget_that_loses_the_routers_messages_does_not_pass_the_wait_for_them():
    findings = compared(Case("pull-lease", "vllm-0.32+lost-messages-stay-lost"))
    assert "L1" in findings.simulated
    assert compare.disagreements(findings) == []
    assert "L1" in compared(Case("pull-lease", "vllm-0.32")).passed


def test_an_abort_that_a_closed_publication_refuses_is_no_counterexample():
    findings = compared(Case("write-unsettled", "reference+cleared-rooms-are-forgotten"))
    assert findings.is_complete
    assert compare.disagreements(findings) == []


def test_an_explorer_that_drops_a_parameter_is_noticed(monkeypatch):
    def keeps_the_tables(translation):
        yield translation._aim("bootstrap_crash")

    monkeypatch.setitem(schedule.EFFECTS, "process_down", keeps_the_tables)
    findings = compared(Case("bootstrap-crash", "reference+server-restart-is-unnoticed"))
    assert "the explorer passes L4, which the simulator breaks" in compare.disagreements(findings)


@pytest.mark.slow
def test_a_counterexample_that_outwaits_an_extended_tombstone_replays():
    label = "reference+serves-unregistered,health-says-alive,one-attempt-to-register"
    assert "O2" in compared(Case("generated-5020", label)).replayed


def test_a_counterexample_that_does_not_replay_is_noticed(monkeypatch):
    monkeypatch.setattr(compare.counterexample, "order_of", lambda path: ("R dispatches: r0",))
    assert "the counterexample of L4 does not replay" in compare.disagreements(compared(AMNESIA))


@pytest.mark.parametrize(
    "name", quick(load().defects, "one-attempt-to-register", "serves-unregistered")
)
def test_a_defect_breaks_what_its_file_lists(name):
    assert defects.unshown(load().defect(name)) == []


def test_a_defect_that_lacks_what_it_needs_is_noticed(monkeypatch):
    defect = load().defect("one-attempt-to-register")
    monkeypatch.delitem(defect.entry, "needs")
    assert defects.unshown(defect) == ["L4", "O2"]


def test_each_property_is_compared():
    assert compare.CONTRADICTED_BY.keys() == {
        each.name for kind in CLAIMS for each in kind.properties
    }


@pytest.mark.slow
def test_the_proof_does_not_prove_what_a_run_breaks():
    findings = compared(Case("dynamo-7489", "reference+source-pages-reused-at-once"))
    proof = compare.proof_of(findings.case.label)
    assert compare.concerns_proof(findings)
    assert compare.false_proofs(findings, proof) == []


@pytest.mark.parametrize(
    ("violations", "verdict", "is_false"),
    [
        ({"S1"}, "proved", True),
        ({"S1", "L2"}, "proved", True),
        ({"S1", "S4"}, "proved", False),
        ({"S1"}, "violated", False),
        ({"O1"}, "proved", False),
    ],
)
def test_a_proof_is_false_unless_the_run_breaks_an_assumption(violations, verdict, is_false):
    table = SimpleNamespace(properties=[SimpleNamespace(name="page-lifetime", verdict=verdict)])
    proof = SimpleNamespace(
        tables=[table], assumptions=[SimpleNamespace(name="no-reopening", checked_by=("S1", "S4"))]
    )
    findings = compare.Findings(AMNESIA, runs=[violations])
    assert bool(compare.false_proofs(findings, proof)) == is_false
