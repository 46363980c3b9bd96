"""Where a proof of the token is valid, and which addresses ``allowed_prefills`` admits."""

from operator import methodcaller
from types import SimpleNamespace

import pytest
from support.bootstrap_stage import REFERENCE, Client, ask, server

from kvpoll.runtime import BadInput, BootstrapServer
from kvpoll.runtime.bootstrap import client
from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.proofs import PROOF_HEADER, STALE_PROOF, Prover, proven_epoch

TOKEN = "t0ken"
DECODE = ("10.0.0.2", 40000)
SERVER = ("10.0.0.1", 8998)
OTHER = ("10.0.0.9", 8998)


def connection(own, theirs):
    return SimpleNamespace(get_extra_info={"sockname": own, "peername": theirs}.get)


@pytest.mark.parametrize(
    ("dialled", "accepted_at", "accepted_from", "is_valid"),
    [
        pytest.param(SERVER, SERVER, DECODE, True, id="direct"),
        pytest.param(SERVER, ("::ffff:10.0.0.1", 8998, 0, 0), OTHER, True, id="dual stack, SNAT"),
        pytest.param(OTHER, SERVER, DECODE, True, id="a Service"),
        pytest.param(OTHER, SERVER, OTHER, False, id="relayed"),
        pytest.param(("10.0.0.2", 1), SERVER, DECODE, False, id="relayed from decode's own port"),
    ],
)
def test_a_proof_is_tied_to_its_connection(dialled, accepted_at, accepted_from, is_valid):
    prover = Prover(TOKEN)
    prover.note_epoch("prefill:8998", 7)
    proof = prover.proof("prefill:8998", connection(DECODE, dialled))
    accepted = connection(accepted_at, accepted_from)
    assert proven_epoch(TOKEN, proof, accepted) == ("7" if is_valid else None)
    assert proven_epoch("another", proof, accepted) is None
    assert proven_epoch(TOKEN, "8" + proof[1:], accepted) is None


def claims(target, prover):
    """Query an entry with a proof, and return whether it is gone for other replicas."""
    prefill = Client(target.address, token=TOKEN)
    prefill.register_dp_rank(7, 1)
    decode = client.BootstrapClient(target.address, REFERENCE, prover=prover)
    assert client.ask(decode, methodcaller("query_dp_ranks", [(7, 0)], 1)).body == {(7, 0): 1}
    return prefill.query_dp_ranks([(7, 0)], 2).body == {}


def test_a_restarted_server_needs_a_new_proof_and_gets_it():
    prover = Prover(TOKEN)
    with server(token=TOKEN) as first:
        assert claims(first, prover)
    old = prover.proof(first.address, connection(DECODE, (first.host, first.port)))
    with BootstrapServer(port=first.port, token=TOKEN) as second:
        query = {"bootstrap_rooms": [7], "epoch": 1}
        answer = ask(second, "POST", "/query_dp_ranks", json=query, headers={PROOF_HEADER: old})
        assert answer.status_code == STALE_PROOF
        assert claims(second, prover)


def test_a_wrong_proof_only_reads_and_is_reported(caplog, monkeypatch):
    monkeypatch.setattr(client, "_logged_s", {})
    with server(token=TOKEN) as target:
        assert not claims(target, Prover("another"))
    assert "give decode the server's token" in caplog.text


@pytest.mark.parametrize("given", [{"token": TOKEN}, {"prover": Prover(TOKEN)}])
def test_a_lookup_of_a_rank_cannot_be_evicted_by_other_clients(given):
    with server(token=TOKEN) as target:

        async def look_up(rank):
            await rank.topology()
            return client.Reply(200, len(target._connections.authenticated))

        rank = client.BootstrapClient(target.address, REFERENCE, **given)
        assert client.ask(rank, look_up).body == 1


@pytest.mark.parametrize(
    ("entry", "allowed", "refused"),
    [
        ("10.0.0.0/24", "10.0.0.7:1", "10.0.1.7:1 10.0.0.7.example.com:1 010.0.0.7:1"),
        ("fd00::/64", "[fd00::7]:1 fd00:0::7:1", "[fd01::7]:1 10.0.0.7:1"),
        ("fd00:0::7", "[fd00::7]:1", "[fd00::]:7"),
        ("Prefill", "prefill:1 http://PREFILL:2/", "prefill.example.com:1"),
        ("*.example.com", "a.b.example.com:1", "badexample.com:1 a.example.com.org:1"),
        ("http://10.0.0.1:8998/", "10.0.0.1:8998", "10.0.0.1:8999"),
    ],
)
def test_the_entries_of_allowed_prefills(entry, allowed, refused):
    prefills = AllowedPrefills([entry])
    assert all(prefills.check_server(address) for address in allowed.split())
    for address in refused.split():
        with pytest.raises(BadInput, match="is not in allowed_prefills"):
            prefills.check_server(address)


@pytest.mark.parametrize("given", ["10.0.0.1", [], [7], ["**"], ["10.0.0.*"], ["10.0.0.0/33"]])
def test_a_malformed_list_is_refused(given):
    with pytest.raises(BadInput, match=r"allowed_prefills .*; give a "):
        AllowedPrefills(given)
