"""Imported by a server, so that NIXL takes device memory for host memory, and its progress thread
sleeps when idle.
"""

import os

from nixl import _api

from kvpoll.fuzzing.backend import built_in

os.environ.update(UCX_TLS="self,tcp,sm", UCX_NET_DEVICES="lo")
built_in._adapt_nixl(_api.nixl_agent, _api.nixl_agent.__init__.__globals__["nixlBind"])
