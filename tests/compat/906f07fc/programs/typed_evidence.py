"""Violations are told apart by the kind and the fields of their evidence."""

from kvpoll import sim

result = sim.run("sglang-24772", profile="before-sglang-24772")
violation = next(each for each in result.violations if each.invariant == "S3")
evidence = violation.evidence
assert evidence.kind == "MovedBack"
assert evidence.fact == "SetupFinished"
assert (evidence.before, evidence.after) == ("Failed", "WaitingForInput")
assert evidence.as_json()["kind"] == "MovedBack"
