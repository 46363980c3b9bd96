"""Whatever listens at the address that a request names does decode no harm."""

import re
import socket
import socketserver
import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest
from support.bootstrap_stage import Client, ask
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over
from support.false_server import FalseServer
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.runtime import BadInput, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings, Sizes
from kvpoll.runtime.api.settings import check
from kvpoll.runtime.bootstrap import client
from kvpoll.runtime.bootstrap.rows import query_token
from kvpoll.runtime.hosting import first_contact, lookups
from kvpoll.runtime.system.own_host import own_token

TOKEN = "t0ken"
LOOKED_UP = {"dp_size": 2, "follow_bootstrap_room": False}


@pytest.fixture
def silent_port():
    """A port that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def published(decode, address, room=99):
    transfer = decode.admit(room, address)
    assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
    assert transfer.publish([5])
    return transfer


def failure(decode, address, room=99):
    with decode.admit(room, address) as transfer:
        assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        return transfer.failure


def first_query(false):
    return until(lambda: [each for each in false.received if each[0] == "POST"], "a query")[0]


# -- credentials


@pytest.mark.parametrize("is_given", [True, False])
def test_nothing_that_a_listener_receives_changes_a_table(is_given):
    token = own_token()
    with (
        Stage(token=token if is_given else None) as stage,
        FalseServer(stage.server, **LOOKED_UP) as false,
        stage.decode.admit(9, false.address),
    ):
        real = Client(stage.address, token=token)
        real.register_dp_rank(9, 1)
        _, headers, body = first_query(false)
        assert token not in str(false.received)
        assert query_token(token) not in str(false.received)

        ask(stage.server, "POST", "/query_dp_ranks", headers=headers, data=body)
        assert real.query_dp_ranks([(9, 0)], 5).body == {(9, 0): 1}, "the entry is unclaimed"
        for route in ("PUT /route", "DELETE /route", "POST /register_dp_rank"):
            assert ask(stage.server, *route.split(), headers=headers, data=body).status_code == 401


def test_a_server_that_the_operator_has_named_gets_the_query_token():
    """That is what a server of 0.6.0 needs, and one behind a proxy."""
    with Stage() as stage, FalseServer(stage.server, **LOOKED_UP) as named:
        settings = Settings(LAYOUT, token=TOKEN, allowed_prefills=[named.address])
        with DecodeEndpoint(settings) as decode, decode.admit(9, named.address):
            _, headers, _ = first_query(named)
    assert headers["Authorization"] == f"Bearer {query_token(TOKEN)}"


# -- time and memory


@pytest.mark.parametrize(
    ("topology", "expected"),
    [
        ({"pp_size": 65536, "attn_tp_size": 65536}, "topology_mismatch: the server reports"),
        ({"dp_size": 4097}, "topology_mismatch: the server reports 4097 ranks"),
        ({"pp_size": 1025}, "topology_mismatch: the server reports 1025 ranks"),
        ({"pp_size": 1024}, "route_mismatch: it lists"),
    ],
)
def test_a_made_up_topology_fails_only_its_request(topology, expected):
    with Stage() as stage, FalseServer(stage.server, **topology) as false:
        assert failure(stage.decode, false.address).startswith(expected)
        stage.served()
        assert not stage.decode.health()["defects"]


def follow(advice, monkeypatch):
    monkeypatch.setenv(*re.search(r"raise the limit with (\w+)=(\d+)", advice).groups())


@pytest.mark.parametrize("topology", [{"dp_size": 9000}, {"pp_size": 1025}])
def test_the_proposed_setting_admits_a_larger_engine(topology, monkeypatch):
    with Stage() as stage, FalseServer(stage.server, **topology) as false:
        follow(failure(stage.decode, false.address), monkeypatch)
        assert Client(false.address).topology().body.size_problem is None


def test_the_proposed_setting_admits_a_larger_answer(monkeypatch):
    padding = {"unknown": " " * client.ANSWER_BYTES_MAX}
    with Stage() as stage, FalseServer(stage.server, lambda place: padding) as false:
        with pytest.raises(BadInput) as refused:
            stage.decode.check(false.address)
        follow(str(refused.value), monkeypatch)
        stage.address = false.address
        stage.served()


def test_the_proposed_setting_admits_more_addresses_of_a_rank(monkeypatch):
    monkeypatch.setattr(lookups, "ALIASES_MAX", 1)

    def second_address_fails_with():
        with Stage() as stage, FalseServer(stage.server) as alias:
            stage.ready()  # It keeps the first address busy.
            with stage.decode.admit(99, alias.address) as transfer:
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                return transfer.failure

    follow(second_address_fails_with(), monkeypatch)
    assert second_address_fails_with() is None


def test_a_wrong_setting_of_the_limits_is_refused_at_startup(monkeypatch):
    monkeypatch.setenv("KVPOLL_LIMIT_SCALE", "twice")
    with pytest.raises(BadInput, match="KVPOLL_LIMIT_SCALE must be a whole number"):
        DecodeEndpoint(Settings(LAYOUT))


def test_parallel_sizes_that_cannot_be_mapped_are_a_mismatch():
    layout = replace(LAYOUT, kind="mla", heads=1, tp_size=2)
    with (
        Stage() as stage,
        FalseServer(stage.server, attn_tp_size=3) as false,
        DecodeEndpoint(Settings(layout, sizes=Sizes(tp=2), epoch=1)) as decode,
    ):
        assert failure(decode, false.address).startswith("topology_mismatch")


def test_each_field_of_an_answer_has_a_limit():
    with Stage() as stage, FalseServer(stage.server) as false:
        asking = Client(false.address)
        false.epoch = "9" * 5000
        assert asking.endpoint(0, 0, 0, 0).status == 200
        for fields in (
            {"rank_ip": "a;b"},
            {"rank_name": "n" * 129},
            {"process_epoch": -1},
            {"process_epoch": 2**63},
            {"unknown": " " * client.ANSWER_BYTES_MAX},
        ):
            false.rank = lambda place, fields=fields: fields
            assert asking.endpoint(0, 0, 0, 0).status == client.NOT_AN_ANSWER
        false.topology["page_size"] = -1
        assert asking.topology().status == client.NOT_AN_ANSWER
        false.dp_ranks = {"7": -1}
        assert asking.query_dp_ranks([7]).status == client.NOT_AN_ANSWER


def test_few_made_up_ranks_are_contacted(silent_port):
    def made_up(place):
        return {"rank_port": silent_port, "rank_name": f"nobody/pp{place.pp}"}

    with (
        ManualClock() as clock,
        Stage(numbers={"topology_attempts": 1, "topology_retry_s": 40}) as stage,
        FalseServer(stage.server, made_up, pp_size=1024) as false,
        stage.decode.admit(99, false.address) as transfer,
    ):
        clock.advance_until(lambda: transfer.failure)
        assert transfer.failure.startswith("route_timeout: the listed ranks do not answer")
        assert len(stage.decode.health()["peer_versions"]) == first_contact.UNANSWERED_A_REPLICA
        stage.served()


def test_an_engine_with_more_ranks_than_may_be_unanswered_is_found(monkeypatch):
    monkeypatch.setattr(first_contact, "UNANSWERED_IN_ALL", 0)
    with Stage(transport="shm") as stage, ExitStack() as ranks:
        stage.prefill.close()
        start_ranks(stage, ranks, Sizes(pp=2, tp=2))
        over(published(stage.decode, stage.address))


def start_ranks(stage, stack, sizes):
    """Start a prefill engine with one layer in each stage."""
    for pp in range(sizes.pp):
        for tp in range(sizes.tp):
            layout = replace(LAYOUT, layers=(pp,), tp_rank=tp, tp_size=sizes.tp)
            place = {"sizes": sizes, "pp": pp, "tp": tp, "epoch": stage.prefill.epoch + 1}
            rank = PrefillEndpoint(Settings(layout, bootstrap=stage.address, **place))
            stack.enter_context(rank).wait_registered(LIMIT_S)


def test_servers_that_hang_do_not_delay_a_known_one(monkeypatch, silent_port):
    monkeypatch.setattr(client, "SERVERS_MAX", 1)
    with Stage(numbers={"http_timeout_s": 2 * LIMIT_S, "topology_attempts": 100}) as stage:
        stage.served()
        with stage.decode.admit(99, f"127.0.0.1:{silent_port}") as hanging:
            stage.decode.do(stage.decode.rank.rerouted, stage.address)
            stage.served()
            assert hanging.poll() is KVPoll.Bootstrapping


@pytest.mark.parametrize("limit", ["ENGINES_MAX", "ALIASES_MAX"])
def test_idle_addresses_are_forgotten_and_busy_ones_kept(monkeypatch, limit):
    monkeypatch.setattr(lookups, limit, 3)
    with Stage() as stage, ExitStack() as servers:
        source, target = stage.ready(pages=(9,))
        aliases = [servers.enter_context(FalseServer(stage.server)).address for _ in range(4)]
        for stage.address in [*aliases, aliases[0]]:
            stage.served()
            assert len(stage.decode.health()["peer_versions"]) <= 3
        source.send([9], last=True)
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Success
        assert not stage.decode.health()["defects"]


# -- pages


@pytest.mark.parametrize("lie", ["port", "name", "epoch", "second stage"])
def test_a_rank_that_has_never_answered_keeps_no_page(lie, silent_port):
    nobody = {"rank_port": silent_port, "rank_name": "nobody/pp1"}
    rank = {
        "port": lambda place: {"rank_port": silent_port},
        "name": lambda place: {"rank_name": "nobody"},
        "epoch": lambda place: {"rank_port": silent_port, "process_epoch": 5},
        "second stage": lambda place: nobody if place.pp else {},
    }[lie]
    with (
        Stage(transport="shm") as stage,
        FalseServer(stage.server, rank, pp_size=2 if lie == "second stage" else 1) as false,
    ):
        transfer = published(stage.decode, false.address)
        transfer.abort()
        over(transfer)
        stage.served(pages=(5,))


def test_a_rank_that_answers_late_is_not_sent_pages_that_were_freed():
    with ManualClock() as clock, Stage() as stage:
        source = stage.prefill.admit(99)
        with clock.blocking(stage.prefill):
            target = published(stage.decode, stage.address)
            target.abort()
            clock.advance(1)
            over(target)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.Failed
        assert not source.wanted


def test_real_ranks_that_are_listed_with_false_sizes_keep_no_page():
    with Stage(transport="shm") as stage, ExitStack() as stack:
        stage.prefill.close()
        start_ranks(stage, stack, Sizes(pp=2, tp=2))

        def with_all_layers(place):
            real = Client(stage.address).endpoint(*place).body
            return {"rank_port": real.rank_port, "rank_name": real.rank_name, "layers": [0, 1]}

        false = stack.enter_context(FalseServer(stage.server, with_all_layers, pp_size=1))
        over(published(stage.decode, false.address))


def test_a_made_up_successor_does_not_lock_a_healthy_rank_out():
    with Stage(transport="shm") as stage, FalseServer(stage.server) as false:
        over(published(stage.decode, false.address))
        false.rank = lambda place: {"process_epoch": stage.prefill.epoch + 1}
        stage.decode.do(stage.decode.rank.rerouted, false.address)
        over(published(stage.decode, false.address, room=98))
        stage.served()


# -- allowed_prefills


def test_an_address_that_is_not_allowed_is_not_contacted():
    with Stage() as stage, FalseServer(stage.server) as false:
        stage.decode.close()
        settings = replace(stage.decode.settings, allowed_prefills=[stage.address])
        stage.decode = DecodeEndpoint(settings)
        refusal = f"{false.address} is not in allowed_prefills"
        assert failure(stage.decode, false.address).startswith(f"bad_address: {refusal}")
        stage.decode.decline(98, false.address)
        with pytest.raises(BadInput, match=refusal):
            stage.decode.check(false.address)
        stage.served()
        assert false.received == []


def test_a_rank_that_is_not_allowed_is_not_contacted():
    with (
        Stage(allowed_prefills=["127.0.0.1"]) as stage,
        FalseServer(stage.server, lambda place: {"rank_ip": "localhost"}) as false,
    ):
        cause = failure(stage.decode, false.address)
        assert cause.startswith("route_mismatch: it lists a rank on localhost")
        assert stage.decode.health()["peer_versions"] == {}
        stage.served()


# -- defaults


def test_a_decode_on_loopback_contacts_only_this_host():
    with Stage() as stage:
        cause = failure(stage.decode, "192.0.2.1:8998")
        assert cause.startswith("bad_address: 192.0.2.1:8998 is not in allowed_prefills")
        for room, host in enumerate(["127.0.0.1", "localhost", "0.0.0.0"], 1):
            with stage.decode.admit(room, f"{host}:{stage.server.port}") as transfer:
                ready = transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                assert ready is KVPoll.WaitingForInput, transfer.failure


def test_a_decode_beyond_loopback_needs_its_list_of_prefills():
    settings = Settings(LAYOUT, host="192.0.2.2", secret=b"of the cluster")
    with pytest.raises(BadInput, match="set allowed_prefills to the network of your prefill"):
        check(settings, "decode")
    check(replace(settings, allowed_prefills=["192.0.2.0/24"]), "decode")
    check(replace(settings, bootstrap="192.0.2.2:8998"), "prefill")


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 403 Forbidden\r\nContent-Length: 7\r\n\r\nprivate",
        b'HTTP/1.1 500 Error\r\nContent-Length: 20\r\n\r\n{"error": "private"}',
        b"private banner\r\n\r\n",
    ],
)
def test_the_answer_of_another_service_is_logged_and_not_in_the_failure(
    answer, caplog, monkeypatch
):
    class Service(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(4096)
            self.request.sendall(answer)

    monkeypatch.setattr(client, "_logged_s", {})
    with (
        socketserver.TCPServer(("127.0.0.1", 0), Service) as service,
        DecodeEndpoint(Settings(LAYOUT)) as decode,
    ):
        threading.Thread(target=service.serve_forever, args=(0.01,)).start()
        try:
            with decode.admit(9, f"127.0.0.1:{service.server_address[1]}") as transfer:
                # A timeout's cause ends with this same text.
                until(lambda: "has answered" in transfer.describe(), "the answer")
                shown = transfer.describe()
        finally:
            service.shutdown()
    assert "private" not in shown
    assert "private" in caplog.text
