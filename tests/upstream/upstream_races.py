"""Five races of SGLang, the releases that had them, and how to tell that a finding is one of them.

The fuzzer never sees this file. It is used only on the findings that the fuzzer returns.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvpoll.testing.fuzzing.case import Fault, ingredients


class Race(NamedTuple):
    """backend: a built-in name, or MODULE:NAME of a driver. scenario: the simulator's, for the prediction.

    remark: explains where prediction and observation differ.
    """

    title: str
    present: str
    absent: str
    backend: str
    scenario: str
    is_shown_by: Callable
    remark: str = ""


def overwrites_failed(finding):
    return any(
        each.invariant == "S3" and each.node.startswith("D") and "from Failed back to WaitingForInput" in each.text
        for each in finding.violations
    )


def never_registers(finding):
    """The fix retries for about 13 s, so a server that is later than that is another problem."""
    faults = [step for step in finding.case.steps if isinstance(step, Fault)]
    is_a_little_late = all(
        (each.kind, each.target) == ("late_start", "bootstrap") and each.for_s <= 8 for each in faults
    )
    return "L4" in finding.broken and bool(faults) and is_a_little_late


def waits_for_the_wrong_rank(finding):
    """The fix only fails prefill's leg, so decode still waits unless the router cancels it."""
    return "S6" in finding.broken and ingredients(finding.case) == {"prefill dp", "dp override"}


def decode_ranks_diverge(finding):
    return any(each.invariant == "S7" and each.node.startswith("D") for each in finding.violations)


def later_stage_keeps_a_request(finding):
    return any(
        each.invariant == "R1" and "/pp1" in each.node and "prefill_bootstrap_queue" in each.text
        for each in finding.violations
    )


SCHEDULERS = "kvpoll.testing.fuzzing.scheduler_driver:SchedulerCluster"
RACES = {
    "24772": Race(
        "failed set-up overwritten", "0.5.11", "0.5.12", "mooncake", "sglang-24772", overwrites_failed,
        "The profile predicts more than 0.5.11 does. There, the status table goes from Failed back to WaitingForInput, but\n"
        "`poll` still returns Failed, which the receiver has stored. So the scheduler does not crash (S10), and nothing that\n"
        "follows from the crash happens. L1 and L2 in both releases are prefill waiting for its timeout.",
    ),
    "25125": Race("late bootstrap server", "0.5.11", "0.5.12", "mooncake", "sglang-25125", never_registers),
    "22901": Race("DP rank conflict", "0.5.10", "0.5.11", "mooncake", "sglang-22901", waits_for_the_wrong_rank),
    "21299": Race(
        "DP balancing hang", "0.5.10rc0", "0.5.10", SCHEDULERS, "sglang-21299", decode_ranks_diverge,
        "This runs SGLang's schedulers. The lookup that has the race was added after 0.5.9, so only the pre-release has it.\n"
        "The stored search is not a fair sample: its seed was chosen because it draws the needed topology early.",
    ),
    "27028": Race(
        "PP abort orphans", "0.5.12", "0.5.13", SCHEDULERS, "sglang-26912", later_stage_keeps_a_request,
        "This runs SGLang's schedulers. In 0.5.12 a request is orphaned when stage 0 drops it before a later stage has\n"
        "seen it fail, as with their separate bootstrap timeouts. An abort on prefill reaches the stages in step and\n"
        "orphans nothing. The profile predicts more than that: there, later stages keep every failed request.\n"
        "The stored search used an earlier revision of the generator, and ran out of time before shrinking.\n"
        "On the real clock, this case does not leave the stages' timeouts far enough apart. A pause of stage 1 as the\n"
        "request arrives does, and the request is then orphaned in 0.5.12 without clock control.",
    ),
}  # fmt: skip
