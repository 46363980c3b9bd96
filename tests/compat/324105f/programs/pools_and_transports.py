"""The documented runtime API of the first release, beyond its README and its toy engine."""

import warnings

import kvpoll
from kvpoll.runtime import DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, Settings, transports
from kvpoll.runtime.bootstrap import BootstrapServer, Limits
from kvpoll.runtime.transports.interface import Caps
from kvpoll.runtime.transports.memory import Fabric, MemoryTransport
from kvpoll.runtime.transports.shm import ShmTransport
from kvpoll.runtime.transports.tcp import TcpTransport
from kvpoll.sim import Run, find, load_scenario
from kvpoll.statemachine.view import as_transitions
from kvpoll.testing import NotConforming

warnings.simplefilter("ignore")
assert issubclass(NotConforming, AssertionError)
protocol = kvpoll.load()
layout = Layout(layers=(0, 1), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2)

pool = KVPool.on_host(layout)
pool.page_view(1, "v", 2)[:] = 7
pool.row_view(1)[0] = 9
assert set(pool.get(1, "v", 2)) == {7} and pool.get_row(1)[0] == 9
pool.clear_page(2)
assert not pool.get(1, "v", 2).any()
assert layout.page_offset(1, "k", 2) == layout.layer_bytes + 2 * layout.page_bytes

for caps in (Caps(False, "none", True, None, frozenset({"host"})),
             Caps(one_sided=False, cancel="none", proves_death=True, copies_max=None, memory=frozenset({"host"}))):
    assert (caps.one_sided, caps.proves_death, caps.memory) == (False, True, {"host"})
four = ("node", 1, lambda: None, lambda node, epoch: None)
for transport in (TcpTransport(*four, lanes=2), ShmTransport(*four, bytes_per_s=1e9), MemoryTransport(*four, fabric=Fabric()),
                  transports.make("memory", *four, fabric=Fabric())):
    transport.close()

rules = {"waiting_timeout_s": 0.3, "early_abort": "forgotten"}
with BootstrapServer(protocol, protocol.profile("reference"), port=0, limits=Limits(ranks=1)) as server:
    common = {"transport": "tcp", "options": {"stall_s": 10.0}}
    with PrefillEndpoint(Settings(layout, bootstrap=server.address, destinations=1, **common)) as prefill:
        with DecodeEndpoint(Settings(layout, name="decode0", rules=rules, **common)) as decode:
            prefill.wait_registered(30)
            target = decode.admit(1, server.address)
            target.wait(KVPoll.WaitingForInput, timeout_s=30)
            target.publish([1], 0)
            assert target.wait(timeout_s=30) == KVPoll.Failed and target.failure.startswith("waiting_timeout")

events, entered = [], []
assert Run(protocol, load_scenario(find("happy"), protocol), protocol.profile("reference"), collect=events)().holds
assert kvpoll.judge(events, protocol.bounds).violations == []
view = as_transitions(protocol.roles["receiver"], protocol.profile("reference"), on_enter_Bootstrapping=entered.append)
view.model.RequestOpened()
assert len(entered) == 1
