"""The fuzzer on the schedulers of the installed SGLang. The races of older releases are in
tests/tools/upstream.
"""

import gc
import itertools
import json
import tempfile
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path

import msgspec
import pytest

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.api import configured, driver_of, replay_all
from kvpoll.fuzzing.case import Abort, Case, Engine, Fault, Request, Setup, Topology, Wait
from kvpoll.fuzzing.findings.finding import finding_of, read_case
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.fuzzing.libraries import modules
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.system import namespace
from kvpoll.fuzzing.system.forks import Child
from kvpoll.spec.trace import Computed, Queued, Resulted
from kvpoll.testing import fuzz
from kvpoll.testing.sglang_backends import Kvpoll, Mooncake

pytestmark = pytest.mark.engines


def _player(backend, batches):
    namespace.enter()
    prepare(driver := driver_of(backend))
    runner = Runner(driver)
    for cases in batches:
        yield [finding_of(driver, case, runner.play(case)) for case in cases]


def _importer(folder, requests):
    tempfile.tempdir = str(folder)
    gc.disable()
    modules.install()
    import_module("kvpoll.fuzzing.sglang.rank")
    ours = None
    for backend, cases in requests:
        if backend == "kvpoll":
            ours = ours or Child(partial(_player, backend))
            ours.send(cases)
            yield ours.receive()
        else:
            yield backend() if cases is None else list(replay_all(backend, cases))


@pytest.fixture(scope="module")
def played(tmp_path_factory):
    """``replay_all``, or a function without arguments, with one import of SGLang and one warm-up of
    kvpoll's backend.
    """
    with closing(Child(partial(_importer, tmp_path_factory.mktemp("sglang")))) as child:
        yield lambda backend, cases=None: child.send((backend, cases)) or child.receive()


def test_both_pipeline_stages_drop_an_aborted_request_and_serve_the_next(played, tmp_path):
    case = Case(
        Topology(Engine(pp=2)), (Request(late="decode", late_s=3), Wait(4), Abort("prefill"))
    )
    path = tmp_path / "case.jsonl"
    path.write_text(json.dumps({"kvpoll_fuzz": 1, "case": msgspec.to_builtins(case)}))
    words = ["fuzz", "kvpoll", "--schedulers", "--replay", path, "--out", tmp_path / "out"]
    assert played(partial(perform, list(map(str, words)))) == 0
    _, *events = map(json.loads, next((tmp_path / "out").glob("*.jsonl")).read_text().splitlines())

    def having(kind, *keys):
        return [tuple(each[key] for key in keys) for each in events if each["event"] == kind]

    for stage in ("P0/pp0", "P0/pp1"):
        moves = [
            each[2]
            for each in having("Queued", "node", "rid", "entered")
            if each[:2] == (stage, "r0")
        ]
        assert moves == ["prefill_bootstrap", ""], stage
    assert having("Resulted", "rid", "ok") == [("r0", False), ("r1", True)]
    assert having("Surveyed", "node", "tables") == [("P0/pp0", []), ("P0/pp1", []), ("D0", [])]


@pytest.mark.ci
def test_a_short_search_of_kvpoll_finds_nothing(played):
    report = played(partial(fuzz, "kvpoll", cases=32, seed=1))
    assert report.findings == []
    assert (report.refused, report.cases, report.loaded) == ({}, 32, 32)


def test_kvpoll_reads_all_three_pools_and_follows_the_users_flags_and_fields(played):
    paths = [(), ("reads",), ("mamba", "mooncake", "reads", "window")]
    driver = configured(
        "kvpoll",
        decode_flags="--context-length 80",
        fields={"sampling_params": {"temperature": 0.7}},
    )
    steps = Request(1, tokens=40), Request(2, tokens=90)
    cases = [Case(steps=steps, setup=Setup(options=each), given=driver.given) for each in paths]
    for options, found in zip(paths, played("kvpoll", cases), strict=True):
        results = {each.rid: each.ok for each in found.events if isinstance(each, Resulted)}
        assert (found.broken, results) == ([], {"r0": True, "r1": False, "r2": True})
        assert ("reads from P0" in str(found.events)) == ("reads" in options)


class LoadsOtherHostSlots(Mooncake):
    def make_manager(self, *arguments):
        pool = import_module("sglang.srt.mem_cache.pool_host.mha")
        load = pool.transfer_kv_per_layer_direct_pf_lf
        pool.transfer_kv_per_layer_direct_pf_lf = lambda src_indices, **more: load(
            src_indices=src_indices % 16, **more
        )
        return super().make_manager(*arguments)


def test_hicache_returns_an_evicted_prefix_and_its_tags_are_checked(played):
    requests = Request(1, tokens=70, shared=70), Request(2, tokens=100), Request(3, tokens=100)
    steps = (
        *(step for each in requests for step in (each, Wait(5, until="answer"))),
        Request(9, tokens=74, shared=70),
    )
    cases = [
        Case(steps=steps, setup=Setup(10, options=("prefix_cache", *more)))
        for more in ((), ("hicache",))
    ]
    cases.append(
        Case(
            steps=steps,
            setup=Setup(10),
            given=configured("kvpoll", "--enable-hierarchical-cache").given,
        )
    )
    for found, skipped in zip(played("kvpoll", cases), (0, 2, 2), strict=True):
        passes = (
            each
            for each in found.events
            if isinstance(each, Computed) and each.incarnation.room == 7009
        )
        assert (found.broken, next(passes).chunk) == ([], skipped)
    assert played(LoadsOtherHostSlots, cases[1:2])[0].broken == ["S5"]


class NeverLoads(Mooncake):
    def make_manager(self, *arguments):
        cache = import_module("sglang.srt.mem_cache.unified_radix_cache").UnifiedRadixCache
        cache.load_back_threshold = property(lambda _: 1000, lambda *_: None)
        return super().make_manager(*arguments)


def test_a_hicache_that_never_loads_is_reported_with_the_requests_that_evict(played):
    policies = ("prefix_cache", "hicache"), ("prefix_cache", "hicache", "write_back")
    cases = [
        Case(setup=Setup(pages, options=options))
        for pages, options in zip((10, 24), policies, strict=True)
    ]
    assert [each.broken for each in played("kvpoll", cases)] == [[], []]
    for found, evicting in zip(played(NeverLoads, cases), (2, 4), strict=True):
        assert "it loaded 0 of its 68 tokens instead of 64" in found.violations[0].text
        assert report(found, "").count("which evicts") == evicting


class LosesHostSlots(Kvpoll):
    def make_manager(self, *arguments):
        pool = import_module("sglang.srt.mem_cache.pool_host.base").HostKVCache
        pool.free = lambda self, indices: len(indices)
        return super().make_manager(*arguments)


def test_a_leak_is_reported_in_each_host_pool(played):
    """The requests outgrow decode's pool, which by default retracts one into a host pool."""
    steps = tuple(Request(room, tokens=30, answer=36) for room in (1, 2, 3))
    leaks = {
        (): "D: host_kv_slots",
        ("decode_offload",): "D: offload_kv_slots",
        ("prefix_cache", "hicache", "tensor_backups"): "P: host_kv_slots",
    }
    cases = [Case(steps=steps, setup=Setup(decode_pages=10, options=options)) for options in leaks]
    for found, leak in zip(played(LosesHostSlots, cases), leaks.values(), strict=True):
        assert [cause.key for cause in found.causes] == [("R1", leak)]
    # All ranks have to evict in the same step.
    writes_back = Setup(10, options=("prefix_cache", "hicache", "write_back"))
    cases.append(Case(Topology(Engine(tp=2, pp=2)), steps, setup=writes_back, interleaving=735))
    assert [found.broken for found in played("kvpoll", cases)] == [[]] * len(cases)


def test_a_mamba_state_comes_from_the_prefix_cache_with_pages_and_overlap(played):
    steps = Request(1, tokens=70, shared=70), Wait(until="answer"), Request(2, tokens=90, shared=70)
    setup = Setup(options=("mamba", "prefix_cache", "async_scheduling"))
    (found,) = played("kvpoll", [Case(steps=steps, setup=setup)])
    first_chunks = [event.chunk for event in found.events if isinstance(event, Computed)]
    assert (found.broken, first_chunks[:2]) == ([], [0, 2])


class IgnoresEvents(Mooncake):
    """Sends the first two prompts without the event that SGLang has left in the sender."""

    def opened(self, transfer, prompt):
        # SGLang 1.0 has the second name.
        no_event = dict.fromkeys(["_early_send_wait_event", "_next_send_wait_event"])
        if prompt in (b"prompt 0", b"prompt 1") and (send := getattr(transfer, "send", None)):
            transfer.send = lambda *given, **named: (
                vars(transfer).update(no_event) or send(*given, **named)
            )


class PublishesAtOnce(Kvpoll):
    """Does not wait for the pass in flight, which is left to the scheduler from SGLang 1.0 on."""

    def make_manager(self, *arguments):
        manager = super().make_manager(*arguments)
        manager.streams.before_publish = lambda: None
        queue = import_module("sglang.srt.disaggregation.decode").DecodePreallocQueue
        queue._send_waits_for_forward = lambda *_, **__: False
        return manager


def test_a_transfer_that_does_not_wait_for_the_lagging_device_sends_wrong_kv(played):
    steps = Request(1, tokens=40, shared=40), Request(2, tokens=40, shared=40)
    options = "async_scheduling", "chunks", "prefix_cache"
    with_lag = Setup(options=(*options, "device_lag"))
    cases = [Case(steps=steps, setup=with_lag), Case(steps=steps, setup=Setup(options=options))]
    cases.append(Case(steps=(Request(3), Request(4), Wait(until="answer"), *steps), setup=with_lag))
    assert [each.broken for each in played(IgnoresEvents, cases)] == [["S5"], [], []]


def lagging(decode_pages, *steps, slots=40, options=()):
    """Return a case with a lagging device. A pair of numbers is a request's prompt and answer."""
    rooms = itertools.count(1)
    steps = [
        Request(next(rooms), tokens=step[0], answer=step[1]) if type(step) is tuple else step
        for step in steps
    ]
    options = ("async_scheduling", "device_lag", *options)
    setup = Setup(decode_pages=decode_pages, slots=slots, options=options)
    return Case(steps=tuple(steps), setup=setup)


def posted(turns=0):
    return Wait(until="transfer", turns=turns)


REUSES = {
    "pages": lagging(7, (52, 5), posted(), (78, 5)),
    "evicted prefix": lagging(
        11, (59, 11), posted(), (53, 9), posted(), (49, 5), (71, 5), (57, 10), posted(2),
        slots=1, options=["decode_cache"],
    ),
    "aborts, pages of one token": lagging(
        11, (46, 10), (57, 14), (61, 15), posted(2), (78, 8), posted(2), Abort("decode"),
        (42, 21), posted(), Abort("decode"),
        slots=2, options=["page_size_1"],
    ),
    "window": lagging(
        11, (25, 15), (52, 15), posted(2), (74, 4), (75, 3), posted(2), (33, 22),
        options=["window"],
    ),
    "Mamba state": lagging(
        11, (53, 17), posted(5), (31, 20), (34, 11), (68, 24), (61, 16), posted(),
        slots=1, options=["mamba", "tensor_backups"],
    ),
}  # fmt: skip
"""Cases in which a request gets memory that the pass in flight still writes."""

REUSES_WITH_DRAFTS = {
    "pages": lagging(11, (16, 21), posted(5), (50, 10), (77, 10), posted(2), (38, 18), (46, 16)),
    "evicted prefix": lagging(
        11, (57, 16), posted(), (62, 20), posted(5), (44, 5),
        slots=1, options=["decode_cache", "tensor_backups"],
    ),
    "window": lagging(
        12, (29, 13), (78, 16), (38, 12), posted(5), (78, 15),
        slots=1, options=["tensor_backups", "window"],
    ),
}  # fmt: skip


class Speculates(driver_of(Kvpoll)):
    """Runs EAGLE on decode."""

    @classmethod
    def prepare(cls):
        is_prepared = bool(cls.title)
        super().prepare()
        if not is_prepared:
            import_module("support.sglang_drafts").install()


class SpeculatesAndPublishesAtOnce(Speculates):
    suite = PublishesAtOnce()


@pytest.mark.parametrize(
    ("backend", "cases", "expected"),
    [
        pytest.param("kvpoll", REUSES, [], id="kvpoll"),
        pytest.param(PublishesAtOnce, REUSES, ["S5"], id="no wait"),
        pytest.param(Speculates, REUSES_WITH_DRAFTS, [], id="kvpoll with drafts"),
        pytest.param(
            SpeculatesAndPublishesAtOnce, REUSES_WITH_DRAFTS, ["S5"], id="no wait, drafts"
        ),
    ],
)
def test_decode_publishes_no_page_that_the_pass_in_flight_still_writes(
    played, backend, cases, expected
):
    findings = played(backend, list(cases.values()))
    broken = {name: finding.broken for name, finding in zip(cases, findings, strict=True)}
    assert broken == dict.fromkeys(cases, expected)


def test_a_request_that_prefill_has_lost_or_that_never_fits_times_out_while_another_waits(played):
    """Keep-alives renewed both without end."""
    steps = Request(1, tokens=65, route="prefill_lost"), Request(2, tokens=97)
    lost = Case(Topology(router_cancels=False), steps, setup=Setup(decode_pages=10))
    too_long = Case(
        steps=(Request(1, tokens=73), Request(2)), setup=Setup(decode_pages=5, options=("window",))
    )
    for found, cause in zip(
        played("kvpoll", [lost, too_long]), ("waiting_timeout", "admission_timeout"), strict=True
    ):
        results = {each.rid: each.cause for each in found.events if isinstance(each, Resulted)}
        assert not found.broken and cause in results["r0"] and results["r1"] is None, found


def test_a_dp_conflict_reaches_a_decode_that_waits_for_memory_and_outlives_the_bootstrap_server(
    played,
):
    topology, astray = (
        Topology(Engine(dp=2), router_cancels=False),
        Request(2, tokens=73, dp_shift=1),
    )
    full = Setup(decode_pages=5, options=("window",))
    crash = Fault("crash", "bootstrap", 0.5)
    cases = [
        Case(topology, (astray,), setup=full),
        Case(topology, (Request(2), Wait(until="answer"), astray), setup=full),
        Case(topology, (astray, crash)),
        Case(topology, (astray, Wait(20), crash)),
        Case(topology, (astray, Wait(20), crash), setup=full),
    ]
    for found in played("kvpoll", cases):
        assert not found.broken and "decode looked on dp 0" in str(found.events), found


def test_window_pages_that_were_not_transferred_stay_out_of_decodes_prefix_cache(played):
    """The probe request shares the prefix, and read such pages."""
    setups = [Setup(options=("window", "decode_cache", *more)) for more in ((), ("page_size_1",))]
    cases = [
        Case(steps=(Request(tokens=tokens, shared=40),), setup=each)
        for each in setups
        for tokens in (63, 64)
    ]
    assert [each.broken for each in played("kvpoll", cases)] == [[]] * 4


def test_retracted_requests_resume_with_their_own_state_and_do_not_block_a_transfer(played):
    """SGLang saved a Mamba state one token ahead. And it never ended the transfer whose pages a
    retracted one needed.
    """
    mamba = Setup(decode_pages=10, options=("mamba", "async_scheduling"))
    requests = [Request(room, tokens=30, answer=36) for room in range(1, 7)]
    cases = [
        Case(Topology(decode=sizes), tuple(requests[:count]), setup=mamba)
        for sizes, count in ((Engine(), 3), (Engine(tp=2), 3), (Engine(dp=2), 5))
    ]
    stored = read_case(Path(__file__).parents[3] / "reports/results/fuzz/kvpoll-retraction.jsonl")
    orders = [msgspec.structs.replace(stored, interleaving=seed) for seed in range(8)]
    retracted = []
    for found in played("kvpoll", cases + orders):
        assert not found.broken, found
        assert all(each.ok for each in found.events if isinstance(each, Resulted))
        queues = {each.entered for each in found.events if isinstance(each, Queued)}
        retracted.append("decode_retracted" in queues)
    assert all(retracted[: len(cases)])
    # Only some orders of kvpoll's threads lead the stored case to a retraction.
    assert sum(retracted[len(cases) :]) >= 2


def test_each_dp_rank_of_a_pipeline_gets_its_own_verdicts(played):
    (found,) = played(
        "kvpoll", [Case(Topology(Engine(dp=2, pp=2)), (Request(1), Request(2), Request(4)))]
    )
    assert (found.broken, [each.ok for each in found.events if isinstance(each, Resulted)]) == (
        [],
        [True] * 5,
    )


def test_an_abort_reaches_a_request_that_waits_behind_a_long_answer(played):
    running, waiting = Request(1, tokens=100, answer=36), Request(2, tokens=100)
    steps = running, waiting, Wait(6), Fault("busy", "decode", 45), Abort("prefill")
    (found,) = played(
        "kvpoll", [Case(Topology(router_cancels=False), steps, setup=Setup(decode_pages=10))]
    )
    ended = {each.rid: each.t for each in found.events if isinstance(each, Resulted)}
    assert not found.broken and ended["r1"] < 10 and ended["r0"] > 30


class KeepsRejections(Kvpoll):
    """Tells the other side nothing about a request without a sender or receiver."""

    def make_manager(self, *arguments):
        manager = super().make_manager(*arguments)
        manager.endings._decline = lambda leg, cause: None
        return manager


def rejection(side, prefill=Engine(), decode=Engine(), balance="follow_bootstrap_room"):  # noqa: B008
    """The second request needs the pages of the first."""
    steps = Request(1, tokens=100, route=f"{side}_rejects"), Wait(for_s=1), Request(2, tokens=80)
    return Case(
        Topology(prefill, decode, balance, router_cancels=False),
        steps,
        setup=Setup(decode_pages=10),
    )


def test_a_rejection_that_stays_on_one_side_is_reported(played):
    cases = [rejection("prefill"), rejection("decode")]
    assert ["L2" in each.broken for each in played(KeepsRejections, cases)] == [True, True]


def test_a_rejection_reaches_the_other_side_and_a_late_leg_learns_of_an_abort(played):
    shapes = [(), (Engine(dp=2), Engine(tp=2), "round_robin"), (Engine(pp=2), Engine(pp=2))]
    cases = [rejection(side, *shape) for side in ("prefill", "decode") for shape in shapes]
    steps = Request(late="prefill", late_s=45), Wait(for_s=0.5), Abort("decode")
    cases.append(Case(Topology(Engine(dp=2), balance="round_robin", router_cancels=False), steps))
    for kind in ("crash", "message_drop"):  # decode cannot find prefill meanwhile
        steps = Request(route="decode_rejects"), Fault(kind, "bootstrap", for_s=12)
        cases.append(Case(Topology(router_cancels=False), steps))
    for found, limit_s in zip(played("kvpoll", cases), [2] * 6 + [47, 17, 17], strict=True):
        first, second, *_ = (each for each in found.events if isinstance(each, Resulted))
        assert not found.broken and (first.ok, second.ok) == (False, True) and first.t < limit_s, (
            found
        )


class ServesOnce(Mooncake):
    def opened(self, transfer, prompt):
        if prompt != b"prompt 0":
            transfer.send = lambda *given, **named: None


def test_an_outage_after_a_served_request_is_reported(played):
    """The probes must not count as waiting behind that request."""
    assert "L4" in played(ServesOnce, [Case(steps=(Request(),))])[0].broken


class IgnoresResults(Mooncake):
    def make_manager(self, *arguments):
        manager = super().make_manager(*arguments)
        transfer = manager.engine.batch_transfer_sync
        manager.engine.batch_transfer_sync = lambda *given: 0 * transfer(*given)
        return manager


def test_an_ignored_transfer_result_shows_in_every_kind_of_cache(played):
    """Mooncake writes the full layers first, and then the others."""
    kinds = [("mla", 0, "KV"), ("window", 1, "window KV"), ("mamba", 1, "Mamba state")]
    cases = [
        Case(steps=(*faults, Request(tokens=70)), setup=Setup(options=(model,)))
        for model, spared, _ in kinds
        for faults in ([], [Fault("transfer_fail", "prefill", 0, spared=spared)])
    ]
    found = [
        [each.text.partition(" of token")[0] for each in run.violations]
        for run in played(IgnoresResults, cases)
    ]
    assert found == [texts for _, _, what in kinds for texts in ([], [f"wrong {what}"])]


class FreesEarly(Kvpoll):
    """Has no quarantine if the page size is 1."""

    def make_manager(self, kv_args, *arguments):
        manager = super().make_manager(kv_args, *arguments)
        if kv_args.page_size == 1:
            manager.quarantine.watch = lambda request, transfer: None
        return manager


def test_pages_that_are_freed_under_a_write_are_reported(played):
    steps = (
        Fault("transfer_slow", "prefill", 0.5),
        Request(),
        Wait(until="transfer"),
        Abort("decode"),
    )
    cases = [Case(steps=steps, setup=Setup(options=options)) for options in ((), ("page_size_1",))]
    assert [each.broken for each in played(FreesEarly, cases)] == [[], ["S1"]]


def test_a_cause_is_where_the_request_is_left_and_not_what_has_triggered_it(played):
    """Mooncake notifies nobody before the handshake, and decode looks up a request's DP rank
    without a timeout.
    """
    waits, looks_up = (
        Topology(router_cancels=False),
        Topology(Engine(dp=2), balance="round_robin", router_cancels=False),
    )
    cases = [
        Case(waits, (Request(route="prefill_rejects"),)),
        Case(waits, (Request(late="decode", late_s=3), Wait(4), Abort("prefill"))),
        Case(looks_up, (Request(route="prefill_lost"),)),
        Case(looks_up, (Request(route="prefill_rejects"),)),
    ]
    rejected, aborted, lost, unregistered = (
        {one.invariant: one for one in each.causes} for each in played("mooncake", cases)
    )
    assert rejected["L2"].matches(aborted["L2"]) and lost["L1"].matches(unregistered["L1"])
    assert (lost["L1"].symptom, lost["L1"].code) == (
        "D",
        "the decode_prealloc queue with the status Bootstrapping",
    )


class KeepsMissedHeartbeats(Mooncake):
    def make_manager(self, *arguments):
        manager = super().make_manager(*arguments)
        drop = manager._handle_node_failure

        def drop_and_keep_the_count(address):
            counts = dict(manager.heartbeat_failures)
            drop(address)
            manager.heartbeat_failures.update(counts)

        manager._handle_node_failure = drop_and_keep_the_count
        return manager


def test_a_prefill_that_has_returned_may_miss_a_heartbeat_again(played):
    outage = Wait(until="answer"), Fault("pause", "bootstrap", 20), Wait(for_s=21)
    cases = [Case(steps=(Request(1), *outage, Request(2), *outage))]
    assert played("mooncake", cases)[0].broken == []
    assert "too few missed heartbeats" in repr(played(KeepsMissedHeartbeats, cases)[0])


def test_the_model_with_three_pools_survives_a_load_from_hicache(played):
    requests = Request(1, tokens=70, shared=70), Request(2, tokens=100), Request(3, tokens=100)
    steps = tuple(step for request in requests for step in (request, Wait(5, until="answer")))
    setup = Setup(prefill_pages=10, slots=2, options=("hicache", "mamba", "prefix_cache", "window"))
    (found,) = played("kvpoll", [Case(steps=steps, setup=setup)])
    # The probe shares the evicted prompt, and computes only its last chunk.
    *_, probe = (event for event in found.events if isinstance(event, Computed))
    assert (found.broken, probe.chunk) == ([], 2)


def test_a_held_thread_meets_a_room_that_was_cleared_meanwhile(played, tmp_path):
    hold = Fault("thread_hold", "prefill", 0.3, call="run > bootstrap_thread reads transfer_infos")
    held = (hold, Request(), Wait(until="hold"))
    served, raced = played("mooncake", [Case(steps=held), Case(steps=(*held, Abort("prefill")))])
    assert served.unfired + served.broken == []
    assert "KeyError in bootstrap_thread" in repr(raced)
    raced.save(tmp_path / "race.jsonl")
    assert read_case(tmp_path / "race.jsonl") == raced.case


def test_a_pipeline_lags_behind_its_scheduler_too(played):
    setup = Setup(options=("async_scheduling", "chunks", "device_lag"))
    case = Case(Topology(Engine(pp=2)), (Request(tokens=70),), setup=setup)
    assert played("mooncake", [case])[0].broken == ["S5"]
    assert played("kvpoll", [case])[0].broken == []


def test_a_timeout_behind_a_prompt_that_is_never_admitted_is_reported(played):
    setup = Setup(prefill_pages=6)
    fitting = Case(steps=(Request(1, tokens=64), Request(2)), setup=setup)
    stuck = Case(steps=(Request(1, tokens=65), Request(2)), setup=setup)
    served, blocked = played("mooncake", [fitting, stuck])
    assert served.broken == []
    assert "L8" in blocked.broken
    assert played("kvpoll", [stuck])[0].broken == []
