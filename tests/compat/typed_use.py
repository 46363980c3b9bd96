"""Only for mypy: each line with a comment is a mistake that it must report with that code, and no
other line is.
"""

import kvpoll
from kvpoll import sim, testing
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint, RankGroup, Settings, Transfer, logs
from kvpoll.runtime import DecodeEndpont as Misspelled  # attr-defined


async def engine(settings: Settings, any_transfer: Transfer) -> None:
    with PrefillEndpoint(settings) as prefill, prefill.admit(1) as source:
        prefill.admit(room="abc")  # arg-type
        source.commit()  # attr-defined
        source.has_returned_pages()  # operator
        source.send([1], payload="text")  # arg-type
        prefill.health()["okay"]  # typeddict-item
    with DecodeEndpoint(settings) as decode:
        decode.admit(1)  # call-arg
        async with decode.admit(
            1,
            "host:1",
            on_poll=lambda own, poll: own.send([1]),  # attr-defined
        ) as target:
            print(target.aux().first_token)  # union-attr
        for event in RankGroup(decode, lambda mine: [mine]).step():
            event.transfer.publish([1])
            event.transfer.send([1])  # attr-defined
            print(event.kind == "done")  # comparison-overlap
    any_transfer.publish([1])  # attr-defined
    logs.to_jsn()  # attr-defined


def simulation() -> object:
    result = sim.run("happy")
    print(result.hold)  # attr-defined
    print(result.outcome.requests + "")  # operator
    print(sim.shrink(result).violation.invariant + 1)  # operator
    print(sim.explore().counterexamples[0].step)  # attr-defined
    sim.run("happy", sed=1)  # call-arg
    sim.runn("happy")  # attr-defined
    testing.assert_hold(result)  # attr-defined
    print(kvpoll.Protocl)  # attr-defined
    return Misspelled
