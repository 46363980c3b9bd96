"""``kvpoll validate`` on traces of an instrumented SGLang: good ones, known races, and spoiled
ones.
"""

from pathlib import Path

import pytest
from support.sglang_lines import (
    CONTROL,
    LISTENER,
    ROOM,
    WORKER,
    B,
    F,
    S,
    T,
    W,
    applied,
    called,
    chunk,
    concluded,
    happy,
    heard,
    metadata,
    numbered,
    put,
)

from kvpoll.cli import main
from kvpoll.judge import Trace, judge
from kvpoll.judge.sglang_trace import Message, message_of
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ABORTED = {"failure_reason": "Aborted by AbortReq."}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def verdict(events, profile="sglang-0.5.23"):
    Path("trace").write_text("\n".join(numbered(events)))
    return judge(Trace("trace"), load(), load().profile(profile))


def test_a_good_request_is_explained_by_sglang_and_not_by_the_reference(capsys):
    strict = verdict(happy(), "reference")
    assert (strict.line, strict.first.why) == (
        4,
        "the message carries a room number and no incarnation",
    )
    assert "sglang-0.5.23" in strict.first.explained_by and not strict.broken
    assert main(["validate", "trace", "--format", "sglang"]) == 0
    assert (
        "explained by sglang-0.5.23; no invariant broke (14 lines, 15 steps checked)"
        in capsys.readouterr().out
    )
    assert main(["validate", "trace", "--format", "kvpoll"]) == 2


GOOD = {
    "nixl stores Transferring": [*happy()[:5], chunk(False), put("P0", W, T, WORKER), chunk(True), put("P0", T, T, WORKER), concluded(), put("P0", T, S, WORKER), *happy()[9:]],
    "early metadata": [*happy()[1:3], metadata(), put("P0", None, W, CONTROL), put("P0", W, W), *happy()[5:]],
    "the room again": [*happy(), *happy()],
    "an acknowledged abort": [
        *happy()[:5], called("D0", "record_failure", **ABORTED), put("D0", W, F), heard("P0", "ABORT", ROOM, "127.0.0.1", 5001, 1),
        put("P0", W, F, CONTROL), called("P0", "_send_abort_ack", CONTROL, room=ROOM), heard("D0", "ABORT_ACK", ROOM, 0, 1),
        called("D0", "note_abort_ack", LISTENER, prefill_rank=0), put("P0", F, None), put("D0", F, None),
    ],
    "a failed transfer": [*happy()[:7], concluded(F), put("P0", W, F, WORKER), heard("D0", ROOM, 0, 0), applied(F), put("D0", W, F, LISTENER), put("P0", F, None), put("D0", F, None)],
    "decode's messages are not recorded": [*happy()[:9], *happy()[10:]],
}  # fmt: skip


@pytest.mark.parametrize("name", GOOD)
def test_what_sglang_does_is_explained(name):
    found = verdict(GOOD[name])
    assert (found.first, found.broken) == (None, {})


RACES = {
    "S4": ([*happy()[:3], called("P0", "record_failure", **ABORTED), put("P0", B, F), put("P0", F, None), metadata(), put("P0", None, W, CONTROL)], 8),
    "S3": ([*happy()[:12], put("P0", S, F), put("P0", F, None), put("D0", S, None)], 13),
    "S2": ([*happy(), *happy()[:5], heard("D0", ROOM, 4, 0), applied(), put("D0", W, S, LISTENER)], 22),
}  # fmt: skip


@pytest.mark.parametrize("invariant", RACES)
def test_a_known_race_is_explained_and_breaks_its_invariant_at_its_line(invariant):
    events, line = RACES[invariant]
    found = verdict(events)
    assert found.first is None and {name: each.line for name, each in found.broken.items()} == {
        invariant: line
    }


def test_success_before_publication_breaks_s5():
    assert (
        "S5"
        in verdict(
            [*happy()[:3], heard("P0", "None", "127.0.0.1"), put("P0", B, W), *happy()[5:]]
        ).broken
    )


SPOILED = {
    "a put is missing": (lambda events: events.pop(4), 8),
    "metadata is missing": (
        lambda events: events.__setitem__(3, heard("P0", "None", "127.0.0.1")),
        5,
    ),
    "success twice": (lambda events: events.insert(9, put("P0", W, S, WORKER)), 10),
    "backwards": (lambda events: events.insert(9, put("P0", S, W, WORKER)), 10),
    "from Failed to Success": (
        lambda events: events.__setitem__(slice(8, 8), [put("P0", W, F), put("P0", F, S)]),
        10,
    ),
    "decode before prefill": (lambda events: events.insert(7, events.pop(9)), 8),
    "decode without a report": (lambda events: events.pop(10), 11),
    "success of another rank": (lambda events: events.__setitem__(10, applied(rank=3)), 11),
    "success nobody announced": (lambda events: events.pop(7), 8),
    "announced after the table": (lambda events: events.insert(8, events.pop(7)), 8),
    "no last chunk": (lambda events: events.pop(6), 7),
    "a chunk after the last": (lambda events: events.insert(7, chunk(False)), 8),
    "a chunk after the end": (lambda events: events.insert(9, chunk(False)), 10),
    "metadata before its routes": (lambda events: events.insert(2, events.pop(3)), 3),
    "a put after the clear": (lambda events: events.append(put("D0", None, S)), 15),
    "cleared twice": (lambda events: events.append(put("D0", None, None)), 15),
    "failed by a stray thread": (lambda events: events.insert(5, put("P0", W, F, "Thread-99")), 6),
    "transferring on decode": (lambda events: events.insert(5, put("D0", W, T)), 6),
    "an acknowledgement of nothing": (
        lambda events: events.insert(5, called("P0", "_send_abort_ack", room=ROOM)),
        6,
    ),
}


@pytest.mark.parametrize("name", SPOILED)
def test_a_spoiled_trace_is_unexplained_where_it_is_spoiled(name):
    spoil, line = SPOILED[name]
    events = happy()
    spoil(events)
    assert verdict(events).line == line


def test_messages_of_mooncake_and_nixl():
    mooncake = ["17", "10.0.0.1", "5001", "10.0.0.1:7", "<80B>", "5", "", "2", "0"]
    assert message_of(mooncake, "P") == Message("metadata", 17, "10.0.0.1:5001 10.0.0.1:7", 2)
    nixl = ["NixlMsgGuard", "17", "10.0.0.1", "5001", "<36B>", "pages", "1", "3", ""]
    assert message_of(nixl, "P") == Message("metadata", 17, "10.0.0.1:5001 <36B>", 3)
    assert message_of(["KV_STATUS", "17", "0", "2", "broken"], "D") == Message(
        "status", 17, "", 2, F
    )


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ('"seq": 5', '"seq": 3', "6: seq 3 comes after 4"),
        (f'"to": "{S}"', '"to": "Sucess"', "9: 'to' is 'Sucess'"),
    ],
)
def test_a_bad_line_is_named(old, new, told):
    Path("trace").write_text("\n".join(numbered(happy())).replace(old, new, 1))
    with pytest.raises(BadInput, match=f"trace:{told}"):
        list(Trace("trace"))
