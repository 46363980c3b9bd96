"""For each invariant that a defect's file lists, a scenario in which the defect breaks it."""

from tools.verdicts.cases import Case, profile_of, scenario_named, with_needs
from tools.verdicts.compare import add_search, simulate

from kvpoll.spec.protocol import REFERENCE, labelled

SHOWN_IN = {
    "abort-undoes-success": ["group-release"],
    "cleared-rooms-are-forgotten": ["late-write"],
    "deadlines-are-fixed": ["long-prompt"],
    "deadlines-follow-the-wall-clock": ["one-room-small"],
    "decode-abort-undoes-success": ["group-release"],
    "dp-conflict-is-unchecked": ["conflict-not-cancelled"],
    "dp-rank-asked-without-pause": ["unheard-request"],
    "early-abort-is-forgotten": ["retry-reaches-decode-first"],
    "early-metadata-opens-the-room": ["room-without-digest"],
    "health-says-alive": ["bootstrap-double-put"],
    "illegal-fact-stops-the-scheduler": ["bootstrap-crash"],
    "lease-is-not-checked": ["pull-lease"],
    "lost-messages-stay-lost": ["failure-is-lost"],
    "no-deadline-before-metadata": ["probes-wait-for-a-slot", "scheduler-hangs"],
    "no-deadline-for-the-transfer": ["decode-dies-under-a-write"],
    "one-attempt-to-register": ["sglang-25125"],
    "one-rank-frees-the-group": ["sglang-36033"],
    "only-the-server-is-probed": ["bootstrap-crash"],
    "page-count-is-unchecked": ["too-few-pages"],
    "pages-reused-after-timeout": ["sglang-38961"],
    "pages-reused-at-once": ["dynamo-7489"],
    "plain-replicas-are-rank-0": ["sglang-29725"],
    "prefill-failures-stay-on-prefill": ["pp-abort"],
    "prefill-found-late-is-not-told": ["conflict-not-cancelled"],
    "prefill-reports-only-aborts": ["one-room-small"],
    "queued-after-lookup": ["sglang-36928"],
    "ranks-vote-by-position": ["group-release"],
    "ready-after-enough-puts": ["bootstrap-double-put"],
    "room-number-is-the-identity": ["shared-room-small", "peer-restart-small"],
    "router-waits-for-both-legs": ["pp-abort"],
    "scheduler-waits-for-http": ["slow-server"],
    "server-restart-is-unnoticed": ["bootstrap-crash"],
    "serves-unregistered": ["late-start"],
    "set-up-overwrites-failed": ["one-room-small"],
    "set-up-overwrites-status": ["one-room-small"],
    "source-pages-reused-at-once": ["dynamo-7489"],
    "stages-agree-on-admissions-only": ["sglang-26912"],
    "stages-drop-what-failed-locally": ["sglang-19288"],
    "stages-miss-late-failures": ["sglang-26912"],
    "topology-attempts-are-shared": ["probes-join-a-lookup"],
    "two-requests-share-a-room": ["shared-room-small"],
}
"""The scenarios of each defect. One with a budget is also explored."""

ONLY_WORSENS = {"illegal-fact-stops-the-scheduler": {"S10"}}
"""What a defect's needs break without it. An illegal fact violates S10, even if the loop goes on."""


def _broken(name, defects):
    """Return what a scenario breaks under the reference with these defects."""
    scenario = scenario_named(name)
    transfer = profile_of(Case(name, scenario.profile))["transfer"]
    findings = simulate(Case(name, labelled(REFERENCE, [*defects, f"transfer={transfer}"])))
    if scenario.budget and not scenario.faults:
        add_search(findings)
    return findings.broken


def unshown(defect):
    """Return the invariants that a defect lists, but does not cause to break in its scenarios."""
    missing = set(defect.breaks)
    for name in SHOWN_IN.get(defect.name, ()):
        broken_anyway = _broken(name, defect.needs) - ONLY_WORSENS.get(defect.name, set())
        missing -= _broken(name, with_needs(defect)) - broken_anyway
    return sorted(missing)
