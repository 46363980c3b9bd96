"""Cases on a healthy cluster: what each call of an engine leads to, at each stage of a request."""

from itertools import product

from support.scripted.cases import COUNTING, NEVER, SHAPES, Case, D, P, fault
from support.scripted.engines import Leg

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
SETTINGS = {f"{a}, {b}": SHAPES[a] | COUNTING[b] for a, b in product(SHAPES, COUNTING)}

STAGES = {
    "while decode waits for memory": ({}, {"wait_s": 50}),
    "while prefill queues it": ({"wait_s": 50}, {}),
    "between two chunks": ({"gap_s": 50}, {}),
    "while prefill's device computes": ({"device_s": 2.05, "at": 1.9}, {"at": 1.9}),
    "while decode's device is busy": ({"at": 1.9}, {"device_s": 2.05, "at": 1.9}),
}
"""What the two engines do, so that a request is at this stage at 2 s."""


def successes():
    for name, topology in (SETTINGS | {"cp": {"prefill": {"cp": 2}}}).items():
        yield Case(
            f"success, {name}",
            [P(by=0.4), D(by=0.4)],
            topology,
            most=ONCE | {"Keep": 0},
            silent_from=0.4,
        )
        for first, second in ((P, D), (D, P)):
            legs = [
                first(by=9.4),
                second(at=9, by=9.4),
                P(room=2, at=12, by=12.1),
                D(room=2, at=12.01, by=12.1),
            ]
            most = ONCE | {"Metadata": 2, "Status": 2, "Keep": 0}
            yield Case(
                f"{second().engine} admits late, {name}",
                legs,
                topology,
                most=most,
                silent_from=12.1,
            )
        for what, prefill, decode in (("memory", 0, 400), ("its turn", 400, 0)):
            legs = [P(by=401, wait_s=prefill), D(by=401, wait_s=decode)]
            most = ONCE | {"Keep": 42, "POST": 2}
            yield Case(
                f"a long wait for {what}, {name}", legs, topology, most=most, silent_from=401
            )
        legs = [P(by=302, computes_s=200), D(at=301, by=302)]
        yield Case(f"prefill computes first, {name}", legs, topology, most=ONCE)
        legs = [P(by=0.6, after=0.1, device_s=0.05), D(by=0.6, device_s=0.05)]
        yield Case(f"both devices are busy, {name}", legs, topology, most=ONCE)
    for transport, shape in product(
        ("tcp", "nixl", "nvlink", "unfenced"), ("pair", "tp 1 to 2", "mla")
    ):
        most, topology = (
            ONCE | {"Write": int(transport == "unfenced")},
            SHAPES[shape] | {"transport": transport},
        )
        yield Case(
            f"success over {transport}, {shape}", [P(), D()], topology, most=most, silent_from=0.2
        )


def aborts():
    for (name, topology), side in product(SETTINGS.items(), (0, 1)):
        for number, (stage, options) in enumerate(STAGES.items()):
            releases = (number + side + len(name)) % 3 == 0
            ends = {
                "ends": "released" if releases else "aborted",
                "after": 2,
                "by": 2.9 if number > 2 else 2.1,
            }
            own = {"abort_at": 2, "releases": releases}
            legs = [
                make(**ends, **options[each], **own if each == side else {})
                for each, make in enumerate((P, D))
            ]
            most = {"Metadata": 1, "Abort": 1, "Status": 2}
            yield Case(
                f"{legs[side].engine} aborts {stage}, {name}",
                legs,
                topology,
                most=most,
                silent_from=3,
            )
        first, second = (P, D) if side else (D, P)
        for wait_s in (0, 50):
            legs = [first("aborted", 1.1, abort_at=1), second("aborted", 5, at=3, wait_s=wait_s)]
            yield Case(
                f"{legs[0].engine} aborts early, wait {wait_s}, {name}",
                legs,
                topology,
                silent_from=5,
            )


def refusals():
    for (name, shape), at, wait_s in product(SHAPES.items(), (0, 2), (0, 50)):
        topology, when = shape | COUNTING["uncounted"], f"at {at} s, wait {wait_s}, {name}"
        retry = [P(at=10.1, by=10.5, attempt=1), D(at=10, by=10.5, attempt=1)]
        legs = [
            P("", at=at, declines="bad_request"),
            D("bad_request", 3, at=1, wait_s=wait_s),
            *retry,
        ]
        yield Case(f"prefill declines {when}", legs, topology, silent_from=13)
        if not wait_s:
            legs = [D("", at=at, declines="declined"), P("declined", 2.5, at=1), *retry]
            yield Case(f"decode declines {when}", legs, topology, silent_from=11)
            legs = [D("", at=at, declines="declined"), P("", at=1, declines="not_served"), *retry]
            yield Case(f"both decline {when}", legs, topology, silent_from=11)


def mistakes():
    for name, topology in SHAPES.items():
        for pages in (1, 3, 6):
            legs = [P("page_count_mismatch", 0.4), D("page_count_mismatch", 0.4, pages=pages)]
            yield Case(f"decode publishes {pages} of 4 pages, {name}", legs, topology)
        for failing, other in ((P, D), (D, P)):
            legs = [
                failing("not_computed", 0.4, device_s=0.02, device_fails=True),
                other("not_computed", 0.4),
            ]
            yield Case(f"the device of {legs[0].engine} fails, {name}", legs, topology)
        second = {"ends": "page_in_use", "by": 1.4, "at": 1, "room": 2}
        legs = [P(by=0.4), D(by=0.4, hold_s=5), P(**second), D(**second, takes_held_pages=True)]
        yield Case(f"decode publishes pages twice, {name}", legs, topology)
    for at in (0, 1):
        legs = [P("layout_mismatch", 1.1, at=at, wait_s=9), D("layout_mismatch", 1.1)]
        yield Case(
            f"the layouts differ, prefill at {at} s",
            legs,
            host={"problem": lambda destination: "heads"},
        )
        for side in ("prefill", "decode"):
            yield Case(
                f"only {side} has a group, prefill at {at} s",
                legs,
                {"groups": {"state": {"on": side}}},
            )
    yield Case(
        "the router names no DP rank of prefill",
        [D("dp_conflict", named_dp=2)],
        SHAPES["dp by room"],
    )


def timeouts():
    for name, topology in SETTINGS.items():
        yield Case(f"decode never admits, {name}", [P("bootstrap_timeout", 121, 120)], topology)
        yield Case(
            f"prefill never admits, {name}", [D("never_opened|.*_timeout", 131, 120)], topology
        )
    for name, topology in COUNTING.items():
        ends = "request_timeout", 311, 300
        yield Case(
            f"a request is too old, {name}",
            [P(*ends), D(*ends, wait_s=NEVER)],
            topology,
            values={"request_timeout_s": 300},
        )
        yield Case(
            f"decode waits for memory alone, {name}",
            [D("admission_timeout", 61, 60, wait_s=NEVER)],
            topology,
            most={"Keep": 15},
        )
        yield Case(
            f"nobody fetches a prompt, {name}",
            [P("bootstrap_timeout", 326, 325, computes_s=205)],
            topology,
        )
        for node in ("P0", "D0"):
            hangs = [(0, lambda cluster, node=node: cluster.rank(node).progressed())]
            legs = [P(".*_timeout", 251, 220, wait_s=NEVER), D(".*_timeout", 251, 220)]
            yield Case(f"the scheduler of {node} hangs, {name}", legs, topology, calls=hangs)
        busy = [P(by=301, wait_s=300), D(by=301)]
        legs = [*busy, D(at=1, by=291, room=2), P(at=290, by=291, room=2)]
        yield Case(f"a busy prefill admits late, {name}", legs, topology)
        lost = D("never_opened|waiting_timeout", 135, 120, at=1, room=2)
        yield Case(
            f"a busy prefill skips a request, {name}",
            [*busy, lost, P(at=2, by=301, room=4, wait_s=298), D(at=2, by=301, room=4)],
            topology,
        )
        yield Case(
            f"a waiting prefill has lost a request, {name}",
            [P(by=301), D(by=301, wait_s=300), lost],
            topology,
        )


def scarce_rows():
    for name in ("pair", "tp 1 to 2"):
        topology = {"decode": SHAPES[name].get("decode", {}) | {"rows": 1}}
        legs = [
            P(),
            D(hold_s=5),
            P("aborted", 2.1, at=1, room=1),
            D("aborted", 2.1, at=1, room=1, abort_at=2),
        ]
        for room in (2, 3):
            legs += [
                make(at=room, room=room, after=3 + room, by=3.3 + room, hold_s=1) for make in (P, D)
            ]
        yield Case(f"requests wait in turn for decode's aux row, {name}", legs, topology)
        legs = [
            P(by=5.2),
            D(by=5.2),
            P("aborted", 2.1, at=1, room=1, abort_at=2),
            D("aborted", 2.1, at=1, room=1),
        ]
        legs += [make(at=3, room=2, after=5, by=5.3) for make in (P, D)]
        late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=5.0)]
        yield Case(
            f"writes wait for prefill's aux row, {name}",
            legs,
            SHAPES[name] | {"prefill": {"rows": 1}},
            late,
        )
    legs = [make(room=room, by=5.3) for room in range(4) for make in (P, D)]
    legs += [Leg(engine, at=1, by=1.2, room=9) for engine in ("P0", "D1")]
    yield Case(
        "a slow decode leaves an aux row to another",
        legs,
        {"prefill": {"rows": 4}, "decode": {"count": 2}},
        late,
    )


FAMILIES = (successes, aborts, refusals, mistakes, timeouts, scarce_rows)
