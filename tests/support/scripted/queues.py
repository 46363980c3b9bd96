"""Cases about the requests that wait for a decode's memory."""

from dataclasses import replace
from functools import partial

from support.scripted.cases import Case
from support.scripted.disturbances import crash, fault
from support.scripted.legs import NO_RESULT, SUCCEEDS, decode_leg, leg_on, prefill_leg
from support.scripted.topologies import COUNTING, TCP, TWO_DECODES


def lost_queues():
    """D0 waits for memory when it is killed, which prefill notices by 8.5 s."""
    kill = crash("D0", at_s=4, for_s=90)
    queued = decode_leg(ends=NO_RESULT, at_s=0.5, wait_s=50)
    computed = partial(prefill_leg, computes_s=0.1)
    takes_over = partial(leg_on, "D1", at_s=15, wait_s=20)
    for name, counting in COUNTING.items():
        case = partial(Case, topology=counting | TCP | TWO_DECODES)
        yield case(
            f"another decode takes over from a dead one's queue, {name}",
            [computed(by_s=35.5), queued, takes_over(by_s=35.5)],
            faults=[kill],
        )
        yield case(
            f"nobody takes over from a dead decode's queue, {name}",
            [computed(fails="decode_lost", after_s=14, by_s=18.5), queued],
            faults=[kill],
        )
        yield case(
            f"the decode that has taken over dies too, {name}",
            [
                computed(fails="decode_lost", after_s=35, by_s=39.5),
                queued,
                takes_over(ends=NO_RESULT),
            ],
            faults=[kill, crash("D1", at_s=25, for_s=60)],
        )
        yield case(
            f"a paused decode keeps its queue, {name}",
            [computed(by_s=51), replace(queued, ends=SUCCEEDS, by_s=51)],
            faults=[fault("pause", "D0", at_s=4, for_s=25)],
        )
        yield case(
            f"prefill reads a request of a dead decode's queue, {name}",
            [prefill_leg(at_s=12, fails="decode_lost", by_s=17.5), queued],
            faults=[kill],
        )
        yield case(
            f"that request is a retry for another decode, {name}",
            [prefill_leg(at_s=12, by_s=35.5), queued, takes_over(at_s=12, by_s=35.5)],
            faults=[kill],
        )
        yield case(
            f"prefill reads a request of a live decode's queue, {name}",
            [prefill_leg(at_s=12, by_s=51), replace(queued, ends=SUCCEEDS, by_s=51)],
        )


FAMILIES = (lost_queues,)
