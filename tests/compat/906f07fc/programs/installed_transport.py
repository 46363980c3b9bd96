"""A transport of another package, which is found by its entry point and moves one page."""

import sys
from pathlib import Path

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings

PACKAGE = """
from kvpoll.runtime.transports import Properties, make

class Mine:
    name = "mine"
    properties = Properties(between_hosts=False, note="It delegates to tcp.")

    def __init__(self, node, epoch, wake, on_death):
        self._tcp = make("tcp", node, epoch, wake, on_death)

    def __getattr__(self, name):
        return getattr(self._tcp, name)
"""

site = Path("site").resolve()
installed = site / "mine-1.0.dist-info"
installed.mkdir(parents=True)
(installed / "METADATA").write_text("Name: mine\nVersion: 1.0\n")
(installed / "entry_points.txt").write_text("[kvpoll.transports]\nmine = my_package:Mine\n")
(site / "my_package.py").write_text(PACKAGE)
sys.path.append(str(site))

layout = Layout(layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="a label")
with (
    BootstrapServer(port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address, transport="mine")) as prefill,
    DecodeEndpoint(Settings(layout, transport="mine", skip_checks=["prompt"])) as decode,
):
    prefill.wait_registered(30)
    with prefill.admit(1) as source, decode.admit(1, server.address) as target:
        target.wait(KVPoll.WaitingForInput, timeout_s=30)
        assert "publish" in target.describe()
        target.publish([2])
        source.wait(KVPoll.WaitingForInput, timeout_s=30)
        source.send([1], last=True)
        assert target.wait(timeout_s=30) == KVPoll.Success
