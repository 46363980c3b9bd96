"""Node names are parsed into their parts."""

import pytest

from kvpoll.spec.node_name import NodeName


def test_a_simulated_rank():
    name = NodeName.parse("P12/dp1/pp2/cp3/tp4")
    assert name.is_prefill is True
    assert name.is_decode is False
    assert name.is_bootstrap is False
    assert name.engine == "P12"
    assert name.engine_number == 12
    assert name.dp == 1
    assert name.pp == 2
    assert name.cp == 3
    assert name.tp == 4
    assert name.position_in_replica == "pp2/cp3/tp4"
    assert name.has_tp
    assert name.sibling(0) == "P12/dp1/pp2/cp3/tp0"


@pytest.mark.parametrize(("engine", "server"), [("P1", "B1"), ("Pod:80", "B:Pod:80")])
def test_an_engine_and_its_bootstrap_server_name_each_other(engine, server):
    assert NodeName.parse(f"{engine}/tp1").bootstrap_server == server
    assert NodeName.parse(server).served_engine == engine


@pytest.mark.parametrize("text", ["", "R", "P*", "host:80/tpx", "P" + "9" * 5000], ids=len)
def test_any_text_is_accepted_and_given_back(text):
    name = NodeName.parse(text)
    assert str(name) == text
    assert name.tp == 0
    with pytest.raises(ValueError, match="no engine number"):
        _ = name.engine_number
