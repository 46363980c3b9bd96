"""Cases on a healthy cluster: what each call of an engine leads to, at each stage of a request."""

from itertools import product

from support.scripted.cases import Case
from support.scripted.disturbances import late_write, on_rank
from support.scripted.legs import NEVER, NO_RESULT, decode_leg, leg_on, prefill_leg
from support.scripted.topologies import ALL_SETTINGS, COUNTING, SHAPES, UNCOUNTED

ONCE = {
    "Metadata": 1,
    "Status": 1,
    "Abort": 0,
    "Write": 0,
    "Goodbye": 0,
    "Leaving": 0,
    "PUT": 0,
    "GET": 3,
}
"""The most messages of each kind on one link, for a single request without a fault."""

STAGES = {
    "while decode waits for memory": ({}, {"wait_s": 50}),
    "while prefill queues it": ({"wait_s": 50}, {}),
    "between two chunks": ({"gap_s": 50}, {}),
    "while prefill's device computes": ({"device_s": 2.05, "at_s": 1.9}, {"at_s": 1.9}),
    "while decode's device is busy": ({"at_s": 1.9}, {"device_s": 2.05, "at_s": 1.9}),
}
"""What prefill and decode do, so that a request is at this stage at 2 s."""


def successes():
    for name, topology in (ALL_SETTINGS | {"cp": {"prefill": {"cp": 2}}}).items():
        yield Case(
            f"success, {name}",
            [prefill_leg(by_s=0.4), decode_leg(by_s=0.4)],
            topology=topology,
            max_sent=ONCE | {"Keep": 0},
            silent_from_s=0.4,
        )
        for first, second in ((prefill_leg, decode_leg), (decode_leg, prefill_leg)):
            legs = [
                first(by_s=9.4),
                second(at_s=9, by_s=9.4),
                prefill_leg(room=2, at_s=12, by_s=12.1),
                decode_leg(room=2, at_s=12.01, by_s=12.1),
            ]
            max_sent = ONCE | {"Metadata": 2, "Status": 2, "Keep": 0}
            yield Case(
                f"{second().engine} admits late, {name}",
                legs,
                topology=topology,
                max_sent=max_sent,
                silent_from_s=12.1,
            )
        for what, prefill_wait_s, decode_wait_s in (("memory", 0, 400), ("its turn", 400, 0)):
            legs = [
                prefill_leg(by_s=401, wait_s=prefill_wait_s),
                decode_leg(by_s=401, wait_s=decode_wait_s),
            ]
            max_sent = ONCE | {"Keep": 42, "POST": 2}
            yield Case(
                f"a long wait for {what}, {name}",
                legs,
                topology=topology,
                max_sent=max_sent,
                silent_from_s=401,
            )
        legs = [prefill_leg(by_s=302, computes_s=200), decode_leg(at_s=301, by_s=302)]
        yield Case(f"prefill computes first, {name}", legs, topology=topology, max_sent=ONCE)
        legs = [
            prefill_leg(by_s=0.6, after_s=0.1, device_s=0.05),
            decode_leg(by_s=0.6, device_s=0.05),
        ]
        yield Case(f"both devices are busy, {name}", legs, topology=topology, max_sent=ONCE)
    for transport, shape in product(
        ("tcp", "nixl", "nvlink", "unfenced"), ("pair", "tp 1 to 2", "mla")
    ):
        max_sent = ONCE | {"Write": 1 if transport == "unfenced" else 0}
        topology = SHAPES[shape] | {"transport": transport}
        yield Case(
            f"success over {transport}, {shape}",
            [prefill_leg(), decode_leg()],
            topology=topology,
            max_sent=max_sent,
            silent_from_s=0.2,
        )


def aborts():
    for (name, topology), decode_aborts in product(ALL_SETTINGS.items(), (False, True)):
        yield from _aborts_at_each_stage(name, topology, decode_aborts)
        # Then the other side aborts, before this one has the request.
        early = prefill_leg if decode_aborts else decode_leg
        late = decode_leg if decode_aborts else prefill_leg
        for wait_s in (0, 50):
            legs = [
                early(fails="aborted", by_s=1.1, abort_at_s=1),
                late(fails="aborted", by_s=5, at_s=3, wait_s=wait_s),
            ]
            yield Case(
                f"{legs[0].engine} aborts early, wait {wait_s}, {name}",
                legs,
                topology=topology,
                silent_from_s=5,
            )


def _aborts_at_each_stage(name, topology, decode_aborts):
    for number, (stage, (on_prefill, on_decode)) in enumerate(STAGES.items()):
        # An arbitrary third of the cases releases the request instead.
        releases = (number + int(decode_aborts) + len(name)) % 3 == 0
        waits_for_device = "device_s" in on_prefill or "device_s" in on_decode
        result = {
            "fails": "released" if releases else "aborted",
            "after_s": 2,
            "by_s": 2.9 if waits_for_device else 2.1,
        }
        abort = {"abort_at_s": 2, "releases": releases}
        if decode_aborts:
            engine = "D0"
            legs = [prefill_leg(**result, **on_prefill), decode_leg(**result, **on_decode, **abort)]
        else:
            engine = "P0"
            legs = [prefill_leg(**result, **on_prefill, **abort), decode_leg(**result, **on_decode)]
        yield Case(
            f"{engine} aborts {stage}, {name}",
            legs,
            topology=topology,
            max_sent={"Metadata": 1, "Abort": 1, "Status": 2},
            silent_from_s=3,
        )


def refusals():
    for (name, shape), at_s, wait_s in product(SHAPES.items(), (0, 2), (0, 50)):
        topology = shape | UNCOUNTED
        when = f"at {at_s} s, wait {wait_s}, {name}"
        retry = [
            prefill_leg(at_s=10.1, by_s=10.5, attempt=1),
            decode_leg(at_s=10, by_s=10.5, attempt=1),
        ]
        legs = [
            prefill_leg(ends=NO_RESULT, at_s=at_s, declines="bad_request"),
            decode_leg(fails="bad_request", by_s=3, at_s=1, wait_s=wait_s),
            *retry,
        ]
        yield Case(f"prefill declines {when}", legs, topology=topology, silent_from_s=13)
        if not wait_s:
            legs = [
                decode_leg(ends=NO_RESULT, at_s=at_s, declines="declined"),
                prefill_leg(fails="declined", by_s=2.5, at_s=1),
                *retry,
            ]
            yield Case(f"decode declines {when}", legs, topology=topology, silent_from_s=11)
            legs = [
                decode_leg(ends=NO_RESULT, at_s=at_s, declines="declined"),
                prefill_leg(ends=NO_RESULT, at_s=1, declines="not_served"),
                *retry,
            ]
            yield Case(f"both decline {when}", legs, topology=topology, silent_from_s=11)


def mistakes():
    for name, topology in SHAPES.items():
        for pages in (1, 3, 6):
            legs = [
                prefill_leg(fails="page_count_mismatch", by_s=0.4),
                decode_leg(fails="page_count_mismatch", by_s=0.4, pages=pages),
            ]
            yield Case(f"decode publishes {pages} of 4 pages, {name}", legs, topology=topology)
        for failing, other in ((prefill_leg, decode_leg), (decode_leg, prefill_leg)):
            legs = [
                failing(fails="not_computed", by_s=0.4, device_s=0.02, device_fails=True),
                other(fails="not_computed", by_s=0.4),
            ]
            yield Case(f"the device of {legs[0].engine} fails, {name}", legs, topology=topology)
        second = {"fails": "page_in_use", "by_s": 1.4, "at_s": 1, "room": 2}
        legs = [
            prefill_leg(by_s=0.4),
            decode_leg(by_s=0.4, hold_s=5),
            prefill_leg(**second),
            decode_leg(**second, takes_held_pages=True),
        ]
        yield Case(f"decode publishes pages twice, {name}", legs, topology=topology)
    for at_s in (0, 1):
        legs = [
            prefill_leg(fails="layout_mismatch", by_s=1.1, at_s=at_s, wait_s=9),
            decode_leg(fails="layout_mismatch", by_s=1.1),
        ]
        yield Case(
            f"the layouts differ, prefill at {at_s} s",
            legs,
            host={"problem": lambda destination: "heads"},
        )
        for side in ("prefill", "decode"):
            yield Case(
                f"only {side} has a group, prefill at {at_s} s",
                legs,
                topology={"groups": {"state": {"on": side}}},
            )
    yield Case(
        "the router names no DP rank of prefill",
        [decode_leg(fails="dp_conflict", named_dp=2)],
        topology=SHAPES["dp by room"],
    )


def timeouts():
    yield from _missing_legs()
    yield from _long_waits()


def _missing_legs():
    for name, topology in ALL_SETTINGS.items():
        yield Case(
            f"decode never admits, {name}",
            [prefill_leg(fails="bootstrap_timeout", by_s=121, after_s=120)],
            topology=topology,
        )
        yield Case(
            f"prefill never admits, {name}",
            [decode_leg(fails="never_opened|.*_timeout", by_s=131, after_s=120)],
            topology=topology,
        )


def _long_waits():
    for name, topology in COUNTING.items():
        too_old = {"fails": "request_timeout", "after_s": 300, "by_s": 311}
        yield Case(
            f"a request is too old, {name}",
            [prefill_leg(**too_old), decode_leg(**too_old, wait_s=NEVER)],
            topology=topology,
            values={"request_timeout_s": 300},
        )
        yield Case(
            f"decode waits for memory alone, {name}",
            [decode_leg(fails="admission_timeout", by_s=61, after_s=60, wait_s=NEVER)],
            topology=topology,
            max_sent={"Keep": 15},
        )
        yield Case(
            f"nobody fetches a prompt, {name}",
            [prefill_leg(fails="bootstrap_timeout", by_s=326, after_s=325, computes_s=205)],
            topology=topology,
        )
        for node in ("P0", "D0"):
            # From its first report of progress on, the rank expects more.
            hangs = [on_rank(node, 0, lambda rank: rank.progressed())]
            legs = [
                prefill_leg(fails=".*_timeout", by_s=251, after_s=220, wait_s=NEVER),
                decode_leg(fails=".*_timeout", by_s=251, after_s=220),
            ]
            yield Case(
                f"the scheduler of {node} hangs, {name}", legs, topology=topology, calls=hangs
            )
        busy = [prefill_leg(by_s=301, wait_s=300), decode_leg(by_s=301)]
        legs = [
            *busy,
            decode_leg(at_s=1, by_s=291, room=2),
            prefill_leg(at_s=290, by_s=291, room=2),
        ]
        yield Case(f"a busy prefill admits late, {name}", legs, topology=topology)
        lost = decode_leg(
            fails="never_opened|waiting_timeout", by_s=135, after_s=120, at_s=1, room=2
        )
        yield Case(
            f"a busy prefill skips a request, {name}",
            [
                *busy,
                lost,
                prefill_leg(at_s=2, by_s=301, room=4, wait_s=298),
                decode_leg(at_s=2, by_s=301, room=4),
            ],
            topology=topology,
        )
        yield Case(
            f"a waiting prefill has lost a request, {name}",
            [prefill_leg(by_s=301), decode_leg(by_s=301, wait_s=300), lost],
            topology=topology,
        )


def scarce_rows():
    late = [late_write(late_s=5.0)]
    for name in ("pair", "tp 1 to 2"):
        topology = {"decode": SHAPES[name].get("decode", {}) | {"rows": 1}}
        legs = [
            prefill_leg(),
            decode_leg(hold_s=5),
            prefill_leg(fails="aborted", by_s=2.1, at_s=1, room=1),
            decode_leg(fails="aborted", by_s=2.1, at_s=1, room=1, abort_at_s=2),
        ]
        for room in (2, 3):
            legs += [
                make(at_s=room, room=room, after_s=3 + room, by_s=3.3 + room, hold_s=1)
                for make in (prefill_leg, decode_leg)
            ]
        yield Case(f"requests wait in turn for decode's aux row, {name}", legs, topology=topology)
        legs = [
            prefill_leg(by_s=5.2),
            decode_leg(by_s=5.2),
            prefill_leg(fails="aborted", by_s=2.1, at_s=1, room=1, abort_at_s=2),
            decode_leg(fails="aborted", by_s=2.1, at_s=1, room=1),
        ]
        legs += [make(at_s=3, room=2, after_s=5, by_s=5.3) for make in (prefill_leg, decode_leg)]
        yield Case(
            f"writes wait for prefill's aux row, {name}",
            legs,
            topology=SHAPES[name] | {"prefill": {"rows": 1}},
            faults=late,
        )
    legs = [make(room=room, by_s=5.3) for room in range(4) for make in (prefill_leg, decode_leg)]
    legs += [leg_on(engine, at_s=1, by_s=1.2, room=9) for engine in ("P0", "D1")]
    yield Case(
        "a slow decode leaves an aux row to another",
        legs,
        topology={"prefill": {"rows": 4}, "decode": {"count": 2}},
        faults=late,
    )


FAMILIES = (successes, aborts, refusals, mistakes, timeouts, scarce_rows)
