"""The reference and a harmless change are proved, and an unsafe change gets a counterexample."""

import json
from pathlib import Path

from kvpoll.proof import ProofResult, PropertyResult, prove

QUICK_ACK = """\
title = "a failed sender acknowledges at once"

[sender]
PeerAborted = ["+ Failed: note_abort, AcknowledgeAbort(peer)"]
"""

TELLS_TWICE = """\
title = "a sender also notifies a decode that has died"

[sender]
PeerDied = [
  "- Bootstrapping, WaitingForInput, Transferring -> Failed because decode_lost:",
  "    CancelDeadline(bootstrap), CancelDeadline(transfer)",
  "+ Bootstrapping, WaitingForInput, Transferring -> Failed because decode_lost:",
  "    CancelDeadline(bootstrap), CancelDeadline(transfer), NotifyDecode(Failed)",
]
"""

Path("quick-ack.toml").write_text(QUICK_ACK, encoding="utf-8")
Path("tells-twice.toml").write_text(TELLS_TWICE, encoding="utf-8")

proved = prove(profile="reference", adapter="", defects=["tells-twice.toml"])
assert isinstance(proved, ProofResult)
assert proved, str(proved)
assert proved.is_proved
assert proved.profile == "reference+tells-twice"
assert proved.failures == []
assert proved.obstacles == ()
assert proved.assumptions
assert proved.repeat.startswith("kvpoll prove")
assert json.loads(json.dumps(proved.as_json()))["proved"] is True

tables = {table.role: table for table in proved.tables}
assert tables.keys() >= {"sender", "receiver", "registry"}
assert tables["sender"].scope
assert all(row.place and row.text for row in tables["sender"].unreached)
verdicts = {each.name: each.verdict for each in tables["sender"].properties}
for name in (
    "page-lifetime",
    "freed-once",
    "complete-success",
    "poll-order",
    "one-request",
    "kept-promises",
):
    assert verdicts[name] == "proved"

unsafe = prove(defects=["quick-ack.toml"])
assert not unsafe
failure = {(each.role, each.name): each for each in unsafe.failures}["sender", "kept-promises"]
assert isinstance(failure, PropertyResult)
assert failure.verdict == "violated"
assert failure.sentence
assert failure.reason
assert "quick-ack" in [row.defect for row in failure.rows]
assert list(failure.explanation())
last = failure.counterexample[-1]
assert (last.fact, last.state, last.lease) == ("PeerAborted", "Failed", "Draining")
assert last.detail is not None
assert "AcknowledgeAbort" in last.actions
