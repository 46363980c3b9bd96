"""Faults as data: every kind begins, really does something, ends, and leaves a cluster
that works.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.sim_stage import PROTOCOL, Played, Stage, scenario, shape

from kvpoll.fuzzing import case
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.sim.explorer import faults as moves
from kvpoll.sim.inputs import faults
from kvpoll.sim.inputs.faults import FAULTS_PATH, Fault, drawable, kinds
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.injector import EFFECTS, Injector
from kvpoll.sim.simulator.run import Run
from kvpoll.spec import trace
from kvpoll.spec.fault_traits import kinds_with, read_faults
from kvpoll.spec.source import BadInput

TRAFFIC = """
[topology.prefill]
dp = 2
pp = 2
tp = 2
[topology.decode]
tp = 2
[workload]
kind = "poisson"
rate_per_s = 6
input_tokens = 12000
output_tokens = 40
until_s = 5
[timing]
hostile_s = 12
"""

DIRECT = '[topology]\nscheduler = "direct"\n' + TRAFFIC[TRAFFIC.index("[workload]") :]

TARGETS = {
    "server": "B0",
    "any_engine": "P0",
    "link": "P0",
    "router": "R",
    "prefill_engine": "P0",
    "everyone": "*",
}
"""What a kind is aimed at below, by what a seed would aim it at; all others at a prefill rank."""

STRENGTHS = {
    "slow_s": 1.5, "share": 0.5, "after_s": 0.2, "delay_s": 0.2, "peer": '"D0"', "late_s": 3.0, "factor": 3.0,
    "offset_s": 400.0,
}  # fmt: skip
BEGINS_S, LASTS_S = 0.5, 4.0


def fault_text(kind: faults.Kind, **more: Any) -> str:
    target = TARGETS.get(kind.draw["target"], "P0/dp0/pp0/tp0")
    lines = [
        f'kind = "{kind.name}"',
        f'target = "{target}"',
        f"at_s = {BEGINS_S}",
        f"for_s = {LASTS_S}",
    ]
    lines += [
        f"{name} = {STRENGTHS[name]}"
        for name, value in kind.parameters.items()
        if value == "required"
    ]
    lines += [f"{name} = {value}" for name, value in more.items()]
    return "[[fault]]\n" + "\n".join(lines) + "\n"


# ----------------------------------------------------------------------------------- the vocabulary


def test_every_kind_of_the_file_has_an_effect_and_every_effect_a_kind() -> None:
    assert {kind.effect for kind in kinds().values()} == EFFECTS.keys()
    assert len(kinds()) == 37
    for kind in kinds().values():
        assert kind.says and kind.draw
        drawn = kind.draw.keys() - {"target", "at_s", "for_s"}
        assert drawn <= kind.parameters.keys()
        required = {name for name, value in kind.parameters.items() if value == "required"}
        assert required - drawn <= {"peer"}  # the other end of a drawn link


def test_the_table_says_what_each_tool_implements() -> None:
    listed = {
        tool: {name for name, kind in faults.table().items() if tool in kind.tools}
        for tool in faults.TOOLS
    }
    assert listed["explore"] == {*moves.FAULTS, *moves.ALWAYS_TRIED}
    steps = [
        case.Fault(kind, target, 0)
        for kind in (*EngineCluster.faults, case.THREAD_HOLD)
        for target in EngineCluster.targets
    ]
    assert listed["fuzz"] == {step.name for step in steps}
    assert case.Fault("message_loss", "decode", 1) == case.Fault("message_drop", "decode", 1)
    with pytest.raises(ValueError, match="the fuzzer has no fault 'partition'"):
        case.Fault("partition", "decode", 1)


def test_a_vocabulary_that_names_no_effect_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = FAULTS_PATH.read_text().replace('effect = "sever"', 'effect = "server"')
    path = tmp_path / "faults.toml"
    path.write_text(text)
    monkeypatch.setattr(faults, "FAULTS_PATH", path)
    line = text.split("\n").index('effect = "server"') + 1
    with pytest.raises(BadInput) as error:
        faults.require_effects(EFFECTS)
    assert str(error.value) == f"{path}:{line}: unknown effect 'server'"


@pytest.mark.parametrize("name", kinds())
def test_each_kind_begins_acts_ends_and_breaks_nothing(name: str) -> None:
    """Under the reference; one kind at a time, so that a violation names its culprit."""
    kind = kinds()[name]
    # Once decode has looked its routes up, a fault of the server's responses meets no request.
    begins_s = 0.0 if name in faults.AFTER_RESTART else BEGINS_S
    text = fault_text(kind).replace(f"at_s = {BEGINS_S}", f"at_s = {begins_s}")
    run = Played(TRAFFIC + text if kind in drawable(Topology()) else DIRECT + text)
    (began,), (ended,) = run.of(trace.FaultBegan), run.of(trace.FaultEnded)
    assert (began.kind, ended.kind, began.fault, ended.fault) == (
        name,
        name,
        f"{name}-0",
        f"{name}-0",
    )
    strikes_s = [event.t for event in run.of(trace.Marked) if event.mark == f"fault:{name}"]
    ends_s = strikes_s[-1] if "count" in kind.parameters else begins_s + LASTS_S
    assert (began.t, ended.t) == (begins_s, ends_s)
    assert bool(began.severs) == kind.severs
    assert run.outcome.unfired == []
    assert run.outcome.marks[f"fault:{name}"] >= 1
    assert run.outcome.violations == {}
    probes = [event for event in run.of(trace.Resulted) if event.rid.startswith("probe")]
    assert [event.ok for event in probes] == [True] * 4
    assert name not in SEEN or SEEN[name](run), "those whom it hits see it"


def test_what_a_fault_severs_is_what_it_cuts_off() -> None:
    """L2 is suspended for these: the whole engine of a dead rank, a server for those who
    need it.
    """
    severs = {}
    for name, target in (
        ("bootstrap_crash", "B0"),
        ("rank_crash", "P0/dp1/pp0/tp1"),
        ("partition", "P0"),
    ):
        text = fault_text(kinds()[name]).replace(
            f'target = "{TARGETS[kinds()[name].draw["target"]]}"', f'target = "{target}"'
        )
        (began,) = Played(TRAFFIC + text).of(trace.FaultBegan)
        severs[name] = began.severs
    assert severs == {"bootstrap_crash": ("B0",), "rank_crash": ("P0",), "partition": ("P0",)}


def test_a_slow_bootstrap_server_excuses_no_silence() -> None:
    """L2 was suspended for the whole cluster as long as any bootstrap server was slow."""
    run = Played(
        """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 60000, output_tokens = 16 }]
[[fault]]
kind = "prefill_abort"
share = 1.0
after_s = 0.3
for_s = 5
[[fault]]
kind = "bootstrap_slow"
target = "B0"
at_s = 1.1
for_s = 20
slow_s = 1
""",
        "reference+prefill-failures-stay-on-prefill,router-waits-for-both-legs",
        waiting_timeout_s=10,
    )
    assert "L2" in run.outcome.violations


# ------------------------------------------------------------------------------ when a fault begins


TRIGGERED = """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }, { at_s = 2.0, input_tokens = 4000, output_tokens = 16 }]
[timing]
hostile_s = 20
[[fault]]
kind = "message_delay"
target = "D0"
for_s = 1
delay_s = 0.01
"""


def began_after(trigger: str, at_s: float = 0.0, **fields: Any) -> tuple[list[float], Played]:
    run = Played(TRIGGERED + f"at_s = {at_s}\ntrigger = {trigger}\n", **fields)
    return [event.t for event in run.of(trace.FaultBegan)], run


def test_a_trigger_fires_at_the_first_match_and_once() -> None:
    times, run = began_after('{ event = "Admitted", node = "R" }')
    assert times == [1.0]
    times, run = began_after('{ event = "Committed" }')
    assert times == [run.of(trace.Committed)[0].t]
    assert len(run.of(trace.Committed)) > 1


def test_time_counts_from_the_match() -> None:
    times, _ = began_after('{ event = "Admitted", rid = "r1" }', at_s=0.25)
    assert times == [2.25]


def test_a_star_at_the_end_matches_whatever_follows() -> None:
    times, run = began_after('{ event = "Answered", route = "GET*", status = 200 }')
    assert times == [run.of(trace.Answered, route="GET /route")[0].t]
    times, _ = began_after('{ event = "Admitted", rid = "r1*" }')
    assert times == [2.0]
    times, _ = began_after('{ event = "Admitted", rid = "r" }')
    assert times == []


def test_a_trigger_that_nothing_matches_leaves_the_fault_unfired() -> None:
    times, run = began_after('{ event = "Admitted", rid = "nobody" }')
    assert times == []
    assert run.outcome.unfired == ["message_delay-0"]


ONE = """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
"""


def test_each_fault_answers_for_itself() -> None:
    """Of two of a kind the one that had met no write passed for live."""
    text = '[[fault]]\nkind = "write_fail"\ntarget = "P0"\nshare = 1.0\nfor_s = 2\nat_s = '
    assert Played(f"{ONE}{text}0\n{text}20\n").outcome.unfired == ["write_fail-1"]


def test_where_there_is_one_dp_rank_nothing_is_overridden() -> None:
    assert Played(ONE + '[[fault]]\nkind = "dp_override"\n').outcome.unfired == ["dp_override-0"]


def test_the_end_of_one_allocation_failure_is_not_that_of_another() -> None:
    """Both strike one rank. The first to end made the other harmless."""
    text = '[[fault]]\nkind = "allocation_failure"\ntarget = "D0"\nat_s = 0.1\nfor_s = {}\n'
    run = Played(ONE + text.format(0.2) + text.format(20))
    assert run.outcome.unfired == ["allocation_failure-0"]
    assert run.outcome.causes == {"allocation_failed": 1}


@pytest.mark.parametrize("fact", ["RoutesResolved", "SetupFinished", "WritePosted"])
def test_a_trigger_hears_the_same_whether_a_run_is_recorded_or_not(fact: str) -> None:
    """Steps that concern no invariant are left out of a run that nobody records, but not out of a
    trigger's.
    """
    trigger = f'{{ event = "Stepped", fact = "{fact}" }}'
    times, run = began_after(trigger)
    assert len(times) == 1
    alone = Run(PROTOCOL, run.scenario, PROTOCOL.profile("reference"))()
    assert alone.unfired == []
    assert alone.events == run.outcome.events


# ------------------------------------------------------------------------------------- when it ends


def test_a_fault_without_an_end_ends_with_the_hostile_phase() -> None:
    text = TRAFFIC + fault_text(kinds()["message_delay"]).replace(f"for_s = {LASTS_S}\n", "")
    (ended,) = Played(text).of(trace.FaultEnded)
    assert ended.t == 12.0


def test_what_has_not_begun_when_faults_stop_never_does() -> None:
    text = TRAFFIC + fault_text(kinds()["rank_crash"]).replace(f"at_s = {BEGINS_S}", "at_s = 25.0")
    run = Played(text)
    assert run.of(trace.FaultBegan) == []
    assert run.outcome.unfired == ["rank_crash-0"]


class Hands:
    """A cluster without traffic, and faults begun and ended by hand."""

    def __init__(self, topology: Topology | None = None) -> None:
        self.stage = Stage(topology or Topology(prefill=shape(count=2), decode=shape(count=2)))
        self.cluster: Cluster = self.stage.cluster()
        self.injector = Injector(self.cluster, [])

    def begin(self, name: str, target: str, **parameters: Any) -> Fault:
        kind = kinds()[name]
        number = len(self.injector.active)
        fault = Fault(f"{name}-{number}", kind, target, 0.0, 1e9, {**kind.parameters, **parameters})
        self.injector.begin(fault)
        return fault

    def end(self, fault: Fault) -> None:
        self.injector.end(fault)

    @property
    def up(self) -> dict[str, bool]:
        return {name: self.stage.world.alive[name] for name in ("P0", "P1", "B0", "B1", "D0", "D1")}

    def down(self) -> set[str]:
        return {name for name, up in self.up.items() if not up}


@pytest.fixture
def hands() -> Hands:
    return Hands()


@pytest.mark.parametrize(
    "name, target, down",
    [
        ("rank_crash", "P0", {"P0", "B0"}),
        ("quick_restart", "D1", {"D1"}),
        ("bootstrap_crash", "B1", {"B1"}),
        ("bootstrap_amnesia", "B0", {"B0"}),
    ],
)
def test_a_process_is_down_and_back_in_its_next_life(
    hands: Hands, name: str, target: str, down: set[str]
) -> None:
    """The bootstrap server lives in its prefill engine and dies with it."""
    fault = hands.begin(name, target)
    assert hands.down() == down
    hands.end(fault)
    assert hands.down() == set()
    assert {each: hands.stage.world.epochs[each] for each in down} == dict.fromkeys(down, 1)


def test_a_rank_takes_its_whole_engine_along() -> None:
    hands = Hands(Topology(prefill=shape(count=2, dp=2, tp=2), decode=shape(count=2)))
    hands.begin("rank_crash", "P1/dp1/tp0")
    assert hands.down() == {"P1", "B1"}
    assert len(hands.stage.of(trace.NodeStopped)) == 4 + 1


def test_a_server_does_not_come_back_in_a_dead_engine(hands: Hands) -> None:
    server, engine = hands.begin("bootstrap_crash", "B0"), hands.begin("rank_crash", "P0")
    hands.end(server)
    assert hands.down() == {"P0", "B0"}
    hands.end(engine)
    assert hands.down() == set()


def test_an_engine_comes_back_without_a_server_that_is_still_held_down(hands: Hands) -> None:
    engine, server = hands.begin("rank_crash", "P0"), hands.begin("bootstrap_crash", "B0")
    hands.end(engine)
    assert hands.down() == {"B0"}
    hands.end(server)
    assert hands.down() == set()


@pytest.mark.parametrize(
    "first, second, target",
    [("rank_crash", "quick_restart", "P0"), ("bootstrap_late", "bootstrap_amnesia", "B0")],
)
def test_of_two_faults_that_hold_a_process_down_the_last_to_end_lets_it_up(
    hands: Hands, first: str, second: str, target: str
) -> None:
    longer, shorter = hands.begin(first, target), hands.begin(second, target)
    down = hands.down()
    hands.end(shorter)
    assert hands.down() == down
    hands.end(longer)
    assert hands.down() == set()
    assert hands.stage.world.epochs[target] == 1


def test_healing_ends_everything_in_whatever_order_it_began(hands: Hands) -> None:
    hands.begin("bootstrap_crash", "B0")
    hands.begin("rank_crash", "P0")
    hands.begin("quick_restart", "D0")
    hands.begin("partition", "P1", peer="D1")
    hands.injector.heal()
    assert hands.down() == set()
    assert hands.stage.world.network.severed == []
    assert hands.injector.active == {}
    hands.begin("rank_crash", "P0")
    assert hands.down() == set()


def fields_of(hands: Hands) -> dict[str, Any]:
    """What lasting faults change in a cluster."""
    world, server = hands.stage.world, hands.cluster.servers[0]
    return {
        "slow_s": server.slow_s,
        "error_share": server.error_share,
        "severed": list(world.network.severed),
        "delays": list(world.network.delays),
        "paused": list(world.network.paused),
        "duplicating": list(world.network.duplicating),
        "faults": list(hands.cluster.transport.faults),
        "slow": list(hands.cluster.transport.slow),
        "slowdowns": [list(engine.slowdowns) for engine in hands.cluster.engines()],
        "fail_next": [
            list(each.kv.fail_next)
            for engine in hands.cluster.engines()
            for each in engine.workers.values()
        ],
        "override": hands.cluster.router.override,
        "hooks": list(hands.cluster.router.before_dispatch),
        "room": hands.cluster.router.reuse_room,
        "survivors": dict(world.survivors),
        "losing": list(world.network.losing),
        "refusing": list(world.network.refusing),
        "pauses": [
            each.pauses for engine in hands.cluster.engines() for each in engine.workers.values()
        ],
    }


NOT_UNDONE = ("process_down", "jump_clock", "suspect_falsely", "drain")
"""Effects that happen once, or that run to their own end."""

LASTING = [name for name, kind in kinds().items() if kind.effect not in NOT_UNDONE]


@pytest.mark.parametrize("name", LASTING)
def test_a_fault_that_has_ended_has_left_nothing_behind(hands: Hands, name: str) -> None:
    kind = kinds()[name]
    target = TARGETS.get(kind.draw["target"], "P0")
    before = fields_of(hands)
    strengths = {
        key: STRENGTHS[key] for key, value in kind.parameters.items() if value == "required"
    }
    fault = hands.begin(
        name, target, **(strengths | ({"peer": "D0"} if "peer" in strengths else {}))
    )
    changed = fields_of(hands)
    assert changed != before
    hands.end(fault)
    assert fields_of(hands) == before


def test_two_faults_that_slow_a_server_add_up_and_go_one_by_one(hands: Hands) -> None:
    one, two = (
        hands.begin("bootstrap_slow", "B0", slow_s=1.0),
        hands.begin("bootstrap_slow", "B0", slow_s=2.0),
    )
    slow = [hands.cluster.servers[0].slow_s]
    for fault in (one, two):
        hands.end(fault)
        slow.append(hands.cluster.servers[0].slow_s)
    assert slow == [3.0, 2.0, 0.0]


# ----------------------------------------------------------------------------- what some of them do


def share_ok(run: Played) -> float:
    return run.outcome.succeeded / run.outcome.requests


def ttft_s(run: Played) -> float:
    return max(run.outcome.ttft_s)


def free_write_s(run: Played) -> float:
    """How long the largest writes took that waited for no other, of those that were posted from
    second 3 to 8.
    """
    posted = {
        e.write: e
        for e in run.of(trace.WritePosted, node="P0/dp0/pp0/tp0")
        if BEGINS_S <= e.t < BEGINS_S + LASTS_S
    }
    largest = max(len(event.target_pages) for event in posted.values())
    return float(
        min(
            event.t - posted[event.write].t
            for event in run.of(trace.WriteSettled, node="P0/dp0/pp0/tp0")
            if event.write in posted and len(posted[event.write].target_pages) == largest
        )
    )


@functools.cache
def calm() -> Played:
    return Played(TRAFFIC)


SEEN: dict[str, Callable[[Played], bool]] = {
    "slow_rank": lambda run: ttft_s(run) > 1.5 * ttft_s(calm()),
    "slow_link": lambda run: 2.5 < free_write_s(run) / free_write_s(calm()) < 3.5,
    "pp_abort": lambda run: "stage_abort" in run.outcome.causes,
    "client_abort": lambda run: run.outcome.causes.keys() == {"client_left"},
    "prefill_abort": lambda run: "prefill_abort" in run.outcome.causes,
    "decode_abort": lambda run: "decode_abort" in run.outcome.causes,
    "abort_storm": lambda run: "both_abort" in run.outcome.causes,
    "allocation_failure": lambda run: run.outcome.marks["allocation_failed"] == 1,
    "dp_override": lambda run: run.outcome.causes.keys() == {"dp_conflict"},
    "room_reuse": lambda run: any(event.pair[1] for event in run.of(trace.Admitted)),
    "message_duplicate": lambda run: run.outcome.marks["message_duplicated"] > 3,
    "message_drop": lambda run: run.outcome.marks["link_restored"] > 0,
    "partition": lambda run: run.outcome.marks["message_lost"] > 0,
    "write_fail": lambda run: "transfer_error" in run.outcome.causes,
    "write_partial": lambda run: "transfer_error" in run.outcome.causes,
    "rank_crash": lambda run: "engine_crashed" in run.outcome.causes,
    "pause": lambda run: (
        not [
            event
            for event in run.of(trace.Delivered, node="P0/dp0/pp0/tp0")
            if BEGINS_S < event.t < BEGINS_S + LASTS_S
        ]
    ),
}


def test_the_effects_are_looked_for_in_traffic_that_succeeds_without_a_fault() -> None:
    assert SEEN.keys() <= {kind.name for kind in drawable(Topology())}
    assert share_ok(calm()) == 1.0


WAITING = """
[topology.decode]
kv_pages = 12
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 4000, output_tokens = 400 },
  { at_s = 1.5, input_tokens = 4000, output_tokens = 16 },
]
[timing]
hostile_s = 20
[[fault]]
kind = "clock_offset"
target = "P0"
at_s = 5
offset_s = 400.0
"""


def test_the_wall_clock_moves_only_those_timers_that_look_at_it() -> None:
    """time.time() jumps by 400 s, and a request that waits for decode's memory is timed out."""
    assert share_ok(Played(WAITING)) == 1.0
    run = Played(WAITING, profile="reference+deadlines-follow-the-wall-clock")
    rung = run.of(trace.Stepped, fact="DeadlineReached", node="P0", detail="bootstrap")
    assert [(event.t, event.poll_after) for event in rung] == [(5.0, "Failed")]
    assert run.outcome.causes == {"bootstrap_timeout": 1}


def test_a_late_server_holds_back_itself_and_no_other() -> None:
    run = Played("""
[topology.prefill]
count = 2
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }, { at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
[timing]
hostile_s = 20
[[fault]]
kind = "bootstrap_late"
target = "B0"
for_s = 8
""")
    assert {event.node: event.t for event in run.of(trace.NodeStarted) if event.node[0] == "B"} == {
        "B0": 8.0,
        "B1": 0.0,
    }
    assert run.outcome.succeeded == run.outcome.requests
    assert run.outcome.violations == {}


ALONE = """
[workload]
kind = "requests"
requests = [{ at_s = 0.0, input_tokens = 1, output_tokens = 1 }]
[timing]
probes = 0
hostile_s = 3
[[fault]]
kind = "bootstrap_amnesia"
target = "B0"
at_s = 0.1
for_s = 0.0
[[fault]]
kind = "pause"
target = "P0"
at_s = 0.1
"""
CROWD = (
    """
[workload]
kind = "requests"
requests = [
"""
    + "{ at_s = 0.0, input_tokens = 20000, output_tokens = 1 },\n" * 10
    + """]
[timing]
probes = 1
[[fault]]
kind = "slow_link"
target = "D0"
factor = 264
"""
)


@pytest.mark.parametrize("text", [ALONE, CROWD], ids=["a pause ends", "a link is quick again"])
def test_what_a_fault_leaves_behind_ends_with_it(text: str) -> None:
    """A paused engine was blamed for what it had said before (O2); a write kept the pace that its
    link had had (L4).
    """
    read = scenario(text)
    assert Run(PROTOCOL, read, PROTOCOL.profile("reference"), faults=read.faults)().violations == {}


def test_a_misspelt_trait_is_refused_in_the_table_and_in_a_lookup(tmp_path: Path) -> None:
    assert kinds_with("stops_engine") == ("rank_crash", "quick_restart", "drain")
    with pytest.raises(BadInput, match="stops_engine"):
        kinds_with("stop_engine")
    path = tmp_path / "faults.toml"
    path.write_text(FAULTS_PATH.read_text().replace('"abrupt"', '"abrubt"'))
    with pytest.raises(BadInput, match="abrubt"):
        read_faults(path)
