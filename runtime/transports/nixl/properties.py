"""The properties of the transport ``nixl``."""

from typing import Final

from kvpoll.runtime.transports.nixl import ipc_cache
from kvpoll.runtime.transports.properties import Library, Properties

PROPERTIES: Final = Properties(
    memory_sharing=lambda: "fabric",
    carried_options=("nics", "backend", "parameters"),
    # Container images and vLLM always set these three, so they show no intent to use UCX.
    library_variables="UCX_(?!HOME|VERSION|RCACHE_MAX_UNRELEASED).*",
    library=Library(
        title="NIXL",
        package="nixl",
        tested=("1.4.0", "1.5.1", "1.5.2", "1.6.0"),
        sound_from="1.4.0",
        flaw="keeps a dead prefill's GPU memory mapped although UCX's cache is off",
        response=(
            "a new prefill with the same process id and addresses takes a fallback; "
            "other peers are read as usual"
        ),
        install="pip install nixl",
        unverified=(
            "that destroying an agent stops the writes to it, "
            "and that another backend than UCX reads without the peer's help"
        ),
    ),
    # UCX reads its variables once, and loading a model can start it, as with vLLM's --enable-eplb.
    before_model_loads=ipc_cache.choose_early,
)
