"""A transport from another package works by its name, as docs/transports.md describes."""

import json

import pytest
from support import processes
from support.endpoint_stage import Stage

from kvpoll.cli import main
from kvpoll.runtime import BadInput, transports

MODULE = """
from kvpoll.runtime.transports import Properties
from kvpoll.runtime.transports.tcp import TcpTransport

class Mine(TcpTransport):
    name = "mine"
    properties = Properties(note="from another package")
"""
ENTRY_POINTS = """
[kvpoll.transports]
mine = my_transport:Mine
broken = missing_module:Mine
misnamed = my_transport:Mine
tcp = missing_module:Mine
"""
SUITE = """
from kvpoll.testing import TransportConformance

class TestMine(TransportConformance):
    transport_name = "mine"
"""


@pytest.fixture
def site(tmp_path):
    """A folder into which that package is installed."""
    (tmp_path / "my_transport.py").write_text(MODULE)
    metadata = tmp_path / "my_transport-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: my-transport\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
    return tmp_path


def test_an_entry_point_adds_a_name(site, monkeypatch):
    monkeypatch.syspath_prepend(site)
    assert transports.installed_names() == (*transports.NAMES, "broken", "mine", "misnamed")
    assert transports.properties_of("mine").note == "from another package"


def test_an_entry_point_cannot_replace_a_built_in_transport(site, monkeypatch):
    monkeypatch.syspath_prepend(site)
    assert not transports.properties_of("tcp").registers_memory


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("broken", "missing_module.*reinstall"),
        ("misnamed", "has the name 'mine'"),
        ("mien", "did you mean 'mine'"),
    ],
)
def test_a_name_that_cannot_be_loaded_is_explained(site, monkeypatch, name, error):
    monkeypatch.syspath_prepend(site)
    with pytest.raises(BadInput, match=error):
        transports.properties_of(name)


def test_doctor_gets_a_test_pattern_from_a_peer_that_uses_it(site, monkeypatch, capsys):
    monkeypatch.syspath_prepend(site)
    with Stage(transport="mine") as stage:
        assert main(["doctor", "--peer", f"http://{stage.address}"]) == 0
    assert "bytes over mine" in capsys.readouterr().out


@pytest.mark.slow
def test_doctor_reports_whether_it_is_usable(site):
    variables = {"PYTHONPATH": str(site)}
    doctor = processes.kvpoll("doctor", "mine", "broken", "--json")
    answer = json.loads(processes.run(doctor, variables=variables, status=1).stdout)
    mine, broken = answer["findings"]
    assert mine == {"name": "mine", "usable": True, "note": "from another package"}
    assert not broken["usable"]
    assert "missing_module" in broken["note"]


@pytest.mark.slow
def test_the_conformance_suite_takes_its_name(site):
    variables = {"PYTHONPATH": str(site)}
    (site / "test_mine.py").write_text(SUITE)
    suite = processes.python("-m", "pytest", "-k", "byte_by_byte or endpoints")
    assert " passed" in processes.run(suite, cwd=site, variables=variables).stdout
