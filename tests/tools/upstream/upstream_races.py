"""Five races of SGLang, the releases that had them, and how to tell that a finding is one of them.

The fuzzer never sees this file. It is used only on the findings that the fuzzer returns.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvpoll.fuzzing.case import Fault, ingredients


class Race(NamedTuple):
    """backend: a built-in name. scenario: the simulator's, for the prediction.

    remark: explains where prediction and observation differ.
    """

    title: str
    present: str
    absent: str
    backend: str
    scenario: str
    is_shown_by: Callable
    remark: str = ""

    @property
    def is_in_scheduler(self):
        return self.is_shown_by in (decode_ranks_diverge, later_stage_keeps_a_request)


def overwrites_failed(finding):
    return any(
        each.invariant == "S3"
        and each.node.startswith("D")
        and (each.evidence.before, each.evidence.after) == ("Failed", "WaitingForInput")
        for each in finding.violations
    )


def never_registers(finding):
    """The fix retries for about 13 s, so a server that is later than that is another problem."""
    faults = [step for step in finding.case.steps if isinstance(step, Fault)]
    is_a_little_late = all(
        (each.kind, each.target) == ("late_start", "bootstrap") and each.for_s <= 8
        for each in faults
    )
    return "L4" in finding.broken and bool(faults) and is_a_little_late


def waits_for_the_wrong_rank(finding):
    """The fix only fails prefill's leg, so decode still waits unless the router cancels it."""
    return "S6" in finding.broken and ingredients(finding.case) == {"prefill dp", "dp override"}


def decode_ranks_diverge(finding):
    """Only with prefill DP does decode look a rank up. Ranks can also diverge over a fault, which
    is another race.
    """
    diverge = any(
        each.invariant == "S7" and each.node.startswith("D") for each in finding.violations
    )
    return diverge and finding.case.topology.prefill.dp > 1


def later_stage_keeps_a_request(finding):
    return any(
        each.evidence.kind == "Leftovers"
        and "/pp1" in each.node
        and any("prefill_bootstrap_queue" in entries.table for entries in each.evidence.tables)
        for each in finding.violations
    )


RACES = {
    "24772": Race(
        "failed set-up overwritten", "0.5.11", "0.5.12", "mooncake", "sglang-24772", overwrites_failed,
        "The status table goes from Failed back to WaitingForInput, but `poll` still returns Failed, which the receiver has\n"
        "stored, so the scheduler does not crash. L1 and L2 in both releases are another defect of the profile: prefill is\n"
        "not notified and waits for its timeout. In the simulator's scenario prefill has crashed, so it cannot show there.",
    ),
    "25125": Race(
        "late bootstrap server", "0.5.11", "0.5.12", "mooncake", "sglang-25125", never_registers,
    ),
    "22901": Race(
        "DP rank conflict", "0.5.10", "0.5.11", "mooncake", "sglang-22901", waits_for_the_wrong_rank,
        "R1 in 0.5.11 is another defect of the profile, `early-metadata-opens-the-room`: the other rank keeps the room if decode\n"
        "has published before the router cancels it. In the simulator's scenario the router is faster.",
    ),
    "21299": Race(
        "DP balancing hang", "0.5.10rc0", "0.5.10", "mooncake", "sglang-21299", decode_ranks_diverge,
        "The lookup that has the race was added after 0.5.9, so only the pre-release has it.\n"
        "R1 cannot be observed, because a scheduler that hangs in a collective does not report what it holds.",
    ),
    "27028": Race(
        "PP abort orphans", "0.5.12", "0.5.13", "mooncake", "sglang-26912", later_stage_keeps_a_request,
        "A request is orphaned when stage 0 drops it before a later stage has seen it fail.\n"
        "An abort on prefill reaches the stages in step and orphans nothing, but each stage has its own bootstrap timeout.\n"
        "This case reaches that timeout through a forced DP lookup that hangs in both releases (L1, L2, L4).\n"
        "It shows the orphan (R1) only with the fuzzer's timeouts, which the columns Replays and Real clock use.\n"
        "S7 cannot be observed, because the fuzzer compares only the collectives of real schedulers, not what they drop.",
    ),
}  # fmt: skip
