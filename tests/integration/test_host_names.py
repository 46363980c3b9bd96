"""Host names work with IPv4 records, IPv6 records or both, in either family of the listener."""

import subprocess
import sys
from pathlib import Path

import pytest

HOSTS = """
127.0.0.1 localhost four.test both.test
::1 six.test both.test foreign4.test
10.9.0.2 silent4.test foreign4.test far4.test
fd00::1 silent4.test
"""

ENTER = """
ip link set lo up
ip address add fd00::1/128 dev lo nodad
ip link add near type veth peer name far
ip address add 10.9.0.1/24 dev near
ip link set near up
ip link set far up
ip neighbour add 10.9.0.2 lladdr 02:00:00:00:00:02 dev near
mount --bind "$0" /etc/hosts
exec "$@"
"""


@pytest.mark.slow
def test_names_in_every_address_family(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text(HOSTS)
    enter = ["unshare", "-rmn", "sh", "-ec", ENTER, str(hosts)]
    tried = subprocess.run([*enter, "true"], capture_output=True, text=True)
    if tried.returncode != 0:
        pytest.skip(f"no network and mount namespace with IPv6: {tried.stderr.strip()}")
    cases = Path(__file__).with_name("host_name_cases.py")
    command = [*enter, sys.executable, "-P", "-m", "pytest"]
    command += ["-p", "no:cacheprovider", "--tb=short", str(cases)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "24 passed" in done.stdout
