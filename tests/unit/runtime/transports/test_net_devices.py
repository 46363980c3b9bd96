"""Where the fallback tcp goes, for each form of UCX_NET_DEVICES."""

import pytest

from kvpoll.runtime.system.interfaces import addresses_by_interface
from kvpoll.runtime.transports.nixl import net_devices

INTERFACES = {
    "lo": ["127.0.0.1"],
    "eth0": ["10.0.0.1", "fd00::1"],
    "eth1": ["10.1.0.1", "fd01::1"],
    "ib0": ["fd02::1"],
}


@pytest.fixture(autouse=True)
def interfaces(monkeypatch):
    monkeypatch.setattr(net_devices, "addresses_by_interface", lambda: INTERFACES)


@pytest.mark.parametrize(
    ("devices", "advertised", "expected"),
    [
        ("", "10.0.0.1", "10.0.0.1"),
        ("all", "192.0.2.7", "192.0.2.7"),
        ("lo", "localhost", "localhost"),
        ("eth1,eth0", "10.0.0.1", "10.0.0.1"),
        ("^eth1", "10.0.0.1", "10.0.0.1"),
        ("eth1", "10.0.0.1", "10.1.0.1"),
        ("eth1", "fd00::1", "fd01::1"),
        ("mlx5_0:1,lo,ib0", "10.0.0.1", "fd02::1"),
    ],
)
def test_the_address_is_on_a_named_interface(devices, advertised, expected):
    assert net_devices.data_address(devices, advertised) == expected


@pytest.mark.parametrize(
    ("devices", "advertised", "remedy"),
    [
        ("mlx5_0:1", "10.0.0.1", "name the data network's interface"),
        ("lo", "10.0.0.1", "name the data network's interface"),
        ("^eth0", "10.0.0.1", "name the data network's interface"),
        ("eth1", "192.0.2.7", "option advertise"),
    ],
)
def test_a_setting_that_cannot_be_followed_has_a_remedy(devices, advertised, remedy):
    with pytest.raises(net_devices.NoAddress, match=remedy):
        net_devices.data_address(devices, advertised)


def test_the_real_interfaces_include_loopback():
    assert "127.0.0.1" in addresses_by_interface()["lo"]
