"""Named cache groups between real endpoints: matching, optional groups, page counts, aux rows and
segments.
"""

from __future__ import annotations

import itertools
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from support.endpoint_stage import LIMIT_S, PROTOCOL, REFERENCE, Stage, over

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.spec.source import BadInput

FULL = Layout((0, 2), pages=8, page_tokens=4, heads=2, head_dim=8, dtype="uint8", name="full")
WINDOW = Layout((1, 3), pages=3, page_tokens=2, heads=2, head_dim=16, dtype="uint8", name="window")
DRAFT = Layout(
    (9,),
    pages=8,
    page_tokens=4,
    heads=1,
    head_dim=8,
    dtype="uint8",
    kind="mla",
    name="draft",
    optional=True,
)
PUBLISHED = {"full": [7, 2, 5], "window": [2, 0], "draft": [7, 2, 5]}
SENT = {"full": [1, 3, 4], "window": [1, 2], "draft": [1, 3, 4]}


def cache(*groups, weights="test", **fields):
    return replace(groups[0], more=groups[1:], rows=4, weights=weights, **fields)


def numbered(layout, by_name):
    return [
        page
        for group in layout.outline
        for page in layout.pages_of(group.name, by_name[group.name])
    ]


def randomize(pool, seed=0):
    rng = np.random.default_rng(seed)
    for _, group in pool.layout.groups:
        for plane, page in itertools.product(group.planes, range(group.pages)):
            pool.put(*plane, page, rng.integers(1, 256, group.page_bytes, np.uint8))


def written(source, target):
    """For each group of decode: its pages that are not zero, and the page of prefill that each
    equals in all planes.
    """
    found = {}
    for _, group in target.layout.groups:
        theirs = next((each for _, each in source.layout.groups if each.name == group.name), None)
        found[group.name] = {
            page: next(
                (
                    each
                    for each in range(theirs.pages if theirs else 0)
                    if all(
                        (source.get(*plane, each) == target.get(*plane, page)).all()
                        for plane in group.planes
                    )
                ),
                None,
            )
            for page in range(group.pages)
            if any(target.get(*plane, page).any() for plane in group.planes)
        }
    return found


def stage_of(prefill, decode, transport="shm"):
    return Stage(
        prefill={"layout": prefill}, decode={"layout": decode}, transport=transport, monitored=True
    )


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize(
    ("prefill", "decode"),
    [
        ((FULL, WINDOW, DRAFT), (FULL, WINDOW, DRAFT)),
        ((DRAFT, replace(WINDOW, pages=5), FULL), (FULL, WINDOW, DRAFT)),
        ((FULL, WINDOW), (FULL, DRAFT, WINDOW)),
        ((FULL, DRAFT, WINDOW), (FULL, WINDOW)),
        ((FULL,), (FULL, DRAFT)),
    ],
    ids=[
        "same",
        "another order and size",
        "draft on decode",
        "draft on prefill",
        "one group on prefill",
    ],
)
def test_each_group_fills_the_one_with_its_name(prefill, decode, transport):
    ours, theirs = cache(*prefill), cache(*decode)
    common = {each.name for each in prefill} & {each.name for each in decode}
    with stage_of(ours, theirs, transport) as stage:
        randomize(stage.prefill.pool)
        by_position = itertools.zip_longest(
            *(theirs.pages_of(each.name, PUBLISHED[each.name]) for each in decode)
        )
        source, target = stage.ready(
            [page for pages in by_position for page in pages if page is not None]
        )
        assert source.wanted_by_group == {
            each.name: len(SENT[each.name]) * (each.name in common) for each in prefill
        }
        assert source.wanted == sum(len(SENT[name]) for name in common)
        source.send(numbered(ours, {name: pages[:1] for name, pages in SENT.items()}))
        source.send(
            numbered(ours, {name: pages[1:] for name, pages in SENT.items()}),
            last=True,
            first_token=5,
        )
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success, (
            target.failure
        )
        assert written(stage.prefill.pool, stage.decode.pool) == {
            each.name: dict(zip(PUBLISHED[each.name], SENT[each.name], strict=True))
            if each.name in common
            else {}
            for each in decode
        }
        assert (target.aux().first_token, target.aux().pages) == (5, source.wanted)
        over(source, target)
        assert stage.prefill.violations == stage.decode.violations == []


def test_a_long_prompt_fits_although_only_decode_has_a_draft():
    with stage_of(cache(FULL), cache(FULL, DRAFT)) as stage:
        source, target = stage.ready(range(16))
        source.send(range(source.wanted), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure


def test_equal_totals_do_not_hide_a_group_that_is_short():
    with stage_of(cache(FULL, WINDOW), cache(FULL, WINDOW)) as stage:
        randomize(stage.prefill.pool)
        source, target = stage.ready(numbered(stage.decode.pool.layout, PUBLISHED))
        source.send(
            numbered(stage.prefill.pool.layout, {"full": [1, 3], "window": [0, 1, 2]}), last=True
        )
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (
            target.failure
            == "page_count_mismatch: prefill has 2 pages of group 'full', decode published 3"
        )
        assert written(stage.prefill.pool, stage.decode.pool) == {"full": {}, "window": {}}


@pytest.mark.parametrize(
    ("prefill", "decode", "reason"),
    [
        ((FULL,), (FULL, WINDOW), "no prefill rank has layer 1, 3 of decode"),
        (
            (FULL,),
            (replace(FULL, layers=(0, 2, 4, 9), optional_layers=(9,)),),
            "no prefill rank has layer 4 of decode",
        ),
        ((FULL, WINDOW), (FULL,), "decode lacks the cache group 'window'"),
        (
            (FULL, DRAFT),
            (FULL, replace(DRAFT, layers=(9, 10))),
            "no prefill rank has layer 10 of decode",
        ),
        (
            (FULL, replace(DRAFT, layers=(1, 3))),
            (FULL, WINDOW),
            "layers of prefill's cache group 'draft' in another",
        ),
        (
            (FULL, DRAFT),
            (FULL, replace(DRAFT, head_dim=4)),
            "cache group 'draft': head dimension differs",
        ),
    ],
)
def test_a_required_byte_without_a_writer_fails_the_request(prefill, decode, reason):
    with stage_of(cache(*prefill), cache(*decode)) as stage:
        source, target = stage.admit()
        if target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput:
            target.publish(numbered(stage.decode.pool.layout, PUBLISHED))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and reason in target.failure
        over(source, target)


@pytest.mark.parametrize(("on_prefill", "on_decode"), [(True, True), (False, True), (True, False)])
def test_optional_layers_are_written_if_both_sides_have_them(on_prefill, on_decode):
    plain = replace(FULL, name="")
    drafted = replace(plain, layers=(0, 2, 9), optional_layers=(9,))
    with stage_of(*(cache(drafted if has else plain) for has in (on_prefill, on_decode))) as stage:
        randomize(stage.prefill.pool)
        source, target = stage.ready([5])
        source.send([1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        assert target.absent_layers == ({9} if not on_prefill else set())
        for plane in stage.decode.pool.layout.planes:
            wanted = 0 if plane.layer in target.absent_layers else stage.prefill.pool.get(*plane, 1)
            assert (stage.decode.pool.get(*plane, 5) == wanted).all()
        over(source, target)


def test_a_trait_of_one_rank_is_compared_only_at_equal_tp_sizes():
    one, other = (
        replace(FULL, traits=(("shape", each),), per_rank_traits=("shape",)) for each in "ab"
    )
    assert (
        "shape differs" in mismatch(one, other) and mismatch(one, replace(other, tp_size=2)) is None
    )


def test_a_peer_without_names_may_have_the_optional_groups_too():
    named, unnamed = (
        cache(FULL, DRAFT),
        cache(replace(FULL, name=""), replace(DRAFT, name="", optional=False)),
    )
    assert mismatch(unnamed, named) is mismatch(named, unnamed) is None


def test_a_peer_without_names_has_the_required_groups():
    unnamed = cache(replace(FULL, name=""), replace(WINDOW, name=""))
    named = cache(FULL, DRAFT, WINDOW)
    assert mismatch(unnamed, named) is mismatch(named, unnamed) is None
    assert "page size (tokens) differs" in mismatch(unnamed, cache(WINDOW, FULL))


@pytest.mark.parametrize("has_window", [True, False])
def test_a_pipeline_stage_may_lack_a_group_that_another_stage_writes(has_window):
    last = (replace(FULL, layers=(2,)), DRAFT, *[WINDOW] * has_window)
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        stages = [
            stack.enter_context(
                PrefillEndpoint(Settings(layout, server.address, sizes=Sizes(pp=2), pp=pp, epoch=1))
            )
            for pp, layout in enumerate([cache(replace(FULL, layers=(0,))), cache(*last)])
        ]
        decode = stack.enter_context(
            DecodeEndpoint(Settings(cache(FULL, WINDOW, DRAFT), name="D", skip_checks=["prompt"]))
        )
        for stage in stages:
            stage.wait_registered(LIMIT_S)
            randomize(stage.pool)
        sources, target = [stage.admit(1) for stage in stages], decode.admit(1, server.address)
        if target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.Failed:
            assert not has_window and "no prefill rank has layer 1, 3 of decode" in target.failure
            return
        target.publish(numbered(decode.pool.layout, PUBLISHED))
        for stage, source in zip(stages, sources, strict=True):
            source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            source.send(numbered(stage.pool.layout, SENT), last=True)
        assert has_window and target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        for stage in stages:
            for _, group in stage.pool.layout.groups:
                for plane, here in itertools.product(group.planes, range(len(SENT[group.name]))):
                    ours = stage.pool.get(*plane, SENT[group.name][here])
                    assert (decode.pool.get(*plane, PUBLISHED[group.name][here]) == ours).all()


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize(
    ("rows", "payload", "arrives"),
    [((80, 200), b"abc", b"abcdefgh"), ((200, 70), b"abc", b"abc"), ((200, 70), b"a" * 7, None)],
)
def test_aux_rows_may_differ_in_length(rows, payload, arrives, transport):
    with stage_of(
        cache(FULL, row_bytes=rows[0]), cache(FULL, row_bytes=rows[1]), transport
    ) as stage:
        source, target = stage.ready()
        source.send([0, 1], last=True, payload=payload, optional_payload=b"defgh")
        if arrives is None:
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert "a payload of 7 bytes does not fit into an aux row" in target.failure
        else:
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
            assert target.aux().payload == arrives
        over(source, target)


@pytest.mark.parametrize(("prefill_tp", "decode_tp"), [*itertools.product([1, 2, 4], repeat=2)])
def test_a_state_is_resharded_segment_by_segment(prefill_tp, decode_tp):
    tensors = np.split(np.arange(1, 41, dtype=np.uint8), [8, 16])

    def rank(tp, size):
        shards = [np.split(each, size)[tp] for each in tensors]
        page = np.concatenate([*shards, np.zeros(48 // size - 40 // size, np.uint8)])
        layout = Layout(
            (0,),
            3,
            1,
            size,
            len(page),
            "uint8",
            "kv",
            "NHD",
            tp,
            size,
            segments=[*map(len, shards)],
            weights="test",
        )
        return KVPool.on_host(layout), page

    for target, expected in [rank(tp, decode_tp) for tp in range(decode_tp)]:
        writers = np.zeros(target.layout.total_bytes, int)
        for source, page in [rank(tp, prefill_tp) for tp in range(prefill_tp)]:
            source.put(0, "kv", 2, page)
            for here, there, nbytes in zip(
                *Copier(source.layout, target.layout).copies([2], [1]), strict=True
            ):
                target._region_bytes[0][there : there + nbytes] = source._region_bytes[0][
                    here : here + nbytes
                ]
                writers[there : there + nbytes] += 1
        assert [target.get(0, "kv", page).tolist() for page in range(3)] == [
            [0] * len(expected),
            [*expected],
            [0] * len(expected),
        ]
        assert writers.max() == 1


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"more": (replace(WINDOW, name="full"),)}, "two groups are named 'full'"),
        ({"name": "", "optional": True}, "an optional group is matched by its name"),
        ({"segments": (4,)}, 'a group with segments has kind "kv"'),
        (
            {"kind": "kv", "heads": 1, "segments": (30, 3)},
            "segments of 33 bytes do not fit into a page of 32",
        ),
    ],
)
def test_a_contradictory_description_is_refused(change, reason):
    with pytest.raises(BadInput, match=reason):
        replace(FULL, **change)


def test_a_page_of_another_group_cannot_be_named_by_mistake():
    with pytest.raises(BadInput, match="page 8 is outside the 8 pages of group 'full'"):
        cache(FULL, WINDOW).pages_of("full", [8])
    with pytest.raises(BadInput, match=r"no group 'windows'.*window"):
        cache(FULL, WINDOW).pages_of("windows", [0])


@pytest.mark.parametrize("field", ["weights", "model"])
def test_another_model_is_refused_whichever_group_comes_first(field):
    prefill = cache(WINDOW, FULL, **{field: "old"})
    decode = cache(FULL, WINDOW, **{field: "new"})
    with stage_of(prefill, decode) as stage:
        _, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish(numbered(decode, PUBLISHED))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert "differs: prefill has old, decode has new" in target.failure
