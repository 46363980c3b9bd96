"""Node names are parsed into their parts."""

import pytest

from kvpoll.spec.node_name import NodeName


def test_a_simulated_rank():
    name = NodeName.parse("P12/dp1/pp2/cp3/tp4")
    assert (name.is_prefill, name.is_decode, name.is_bootstrap) == (True, False, False)
    assert (name.engine, name.engine_number) == ("P12", 12)
    assert (name.dp, name.pp, name.cp, name.tp) == (1, 2, 3, 4)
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
    assert (str(name), name.tp) == (text, 0)
    with pytest.raises(ValueError, match="no engine number"):
        _ = name.engine_number
