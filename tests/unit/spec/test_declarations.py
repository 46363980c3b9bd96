"""A mistake in a declaration, or in its use, is refused with its line and remedy."""

import re

import pytest
from support.changes import EXAMPLES, profile_of

from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.roles import Machines

HEAD = 'format = 3\ntitle = "t"\nmessages.Hello = { to = "sender" }\n'
TIMER = "timers.grace = { lasts_s = 9, during = ['Failed', 'Transferring'] }\n"

MISTAKES = {
    "messages.Bye = { to = 'router' }": "role",
    "messages.Bye = { to = 'sender', payload = 1 }": "declare one message for each value",
    "messages.Bye = { to = 'sender', promises = 'quiet' }": "only prefill writes",
    "messages.Abort = { to = 'sender' }": "is taken",
    "messages.bye = { to = 'sender' }": "CamelCase",
    "[sender]\nsubstates.Late = 'Exposed'": "poll",
    "[sender]\ncounters.tries = 17": "from 1 to 16",
    "[sender]\ncounters.tries = true": "from 1 to 16",
    "[sender]\ntimers.transfer = { lasts_s = 1 }": "is taken",
    "[sender]\ntimers.fast = { lasts_s = 0.001 }": "from 0.01",
    "[sender]\ntimers.early = { lasts_s = 1, during = ['Absent'] }": "name the states that follow",
    "[sender]\nHelloReceived = ['+ Absent -> Announced']": "opens no room",
    "[sender]\nWritePosted = ['+ Failed: Send(Hello)']": "only the other side",
    "[sender]\nWriteFailed = ['+ Transferring: PostWrite']": "cannot post a write",
    "[sender]\ncounters.n = 2\nWriteFailed = ['+ Transferring: count_n']": "cannot post a write",
    "[sender]\nsets = ['seen']\nCleared = ['+ Failed: note_seen']": "needs the rank",
    "[receiver]\nCleared = ['+ Failed: Reply(Hello)']": "use Send",
    "[receiver]\nCleared = ['+ Failed: Send(Hello, peer)']": "no payload",
    f"[sender]\n{TIMER}DeadlineReached = ['+ Transferring if timer_is_grace -> Failed because "
    "transfer_timeout']": 'limits = "request"',
    f"[sender]\n{TIMER}DeadlineReached = ['+ Draining if timer_is_grace -> Released: "
    "ReleasePages']": "rests on clocks",
}


@pytest.mark.parametrize(("text", "remedy"), MISTAKES.items())
def test_a_mistake_is_refused_with_its_line_and_remedy(text, remedy, tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(f"{HEAD}{text}\n")
    with pytest.raises(BadInput, match=re.escape(remedy)) as raised:
        profile_of(path)
    assert f"mine.toml:{len(path.read_text().splitlines())}" in str(raised.value)


def test_a_timer_may_free_pages_that_no_write_can_reach(tmp_path):
    path = tmp_path / "mine.toml"
    row = "+ Failed if timer_is_grace, no_write_outstanding: ReleasePages"
    path.write_text(f"{HEAD}[sender]\n{TIMER}DeadlineReached = [{row!r}]\n")
    assert profile_of(path).number("grace_s") == 9


def test_the_examples_load_together():
    profile = profile_of(*sorted(EXAMPLES.glob("*.toml")))
    assert set(profile.declared_timers) == {"lease_s", "heartbeat_s", "repeat_s"}


def test_a_room_may_not_enter_a_state_that_no_engine_can_poll(tmp_path):
    others = [fact for fact in load().roles["receiver"].facts if fact != "SetupFinished"]
    rows = "".join(f"{fact} = ['+ Parked ignored']\n" for fact in others)
    path = tmp_path / "mine.toml"
    path.write_text(
        "title = 't'\n[receiver]\nstates = ['Parked']\n"
        f"SetupFinished = ['+ Failed -> Parked', '+ Parked ignored']\n{rows}"
    )
    with pytest.raises(BadInput, match=r"mine\.toml:4: .* declare it as a substate"):
        Machines(load(), profile_of(path))
