"""What the runtime's API had in 324105f and no longer needs, on top of today's classes.

The runtime's own classes derive from these or call them, so this module imports nothing of the runtime.
"""

from __future__ import annotations

import inspect
import os
import warnings
from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final

from kvpoll.lazy import import_lazily
from kvpoll.spec.protocol import labelled
from kvpoll.spec.source import BadInput

TUNING: Final = {
    "shm": ("socket_dir", "bytes_per_s"),
    "tcp": ("lanes", "stall_s", "buffer_bytes", "bytes_per_s"),
    "nixl": ("net_devices", "tls", "deadline_s"),
    "mooncake": ("deadline_s",),
    "cuda_ipc": ("direction", "backend", "kernel", "deadline_s"),
}
"""Transport -> its released options that it no longer has."""

UCX_VARIABLES: Final = {"net_devices": "UCX_NET_DEVICES", "tls": "UCX_TLS"}


def profile_with_rules(profile: str, rules: Mapping[str, object]) -> str:
    """``Settings(rules=)`` as a profile label, which can set every rule."""
    return labelled(profile, [f"{name}={value}" for name, value in rules.items()])


class AcceptsReleasedOptions(type):
    """The metaclass of the built-in transports. It takes the options of ``TUNING`` out of a constructor's arguments."""

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        name = getattr(cls, "name", "")
        for option in [each for each in TUNING.get(name, ()) if each in options]:
            if option not in inspect.signature(cls.__init__).parameters:  # type: ignore[misc]
                _translate(name, option, options.pop(option))
        return super().__call__(*arguments, **options)

    @property
    def __signature__(cls) -> inspect.Signature:
        """That of the constructor, which ``__call__`` would otherwise hide."""
        _, *parameters = inspect.signature(cls.__init__).parameters.values()  # type: ignore[misc]
        return inspect.Signature(parameters)


def _translate(transport: str, option: str, value: Any) -> None:
    if option in UCX_VARIABLES:
        os.environ.setdefault(UCX_VARIABLES[option], value)
    elif value is not None:
        warnings.warn(f"the option {option!r} of the {transport} transport has no effect any more", stacklevel=3)


def caps_fields(one_sided: bool, second: Any, third: Any, released: tuple[Any, ...]) -> tuple[bool, bool, Any]:
    """Today's three fields of ``Caps``. The release had five: one_sided, cancel, proves_death, copies_max, memory."""
    return (one_sided, third, released[1]) if released else (one_sided, second, third)


class ReleasedLayout:
    """The members that ``Layout`` had."""

    @property
    def layer_bytes(self: Any) -> int:
        """The bytes of all planes of one layer."""
        return int(self.plane_bytes * len(self.parts))

    def page_offset(self: Any, layer: int, part: str, page: int) -> int:
        """Where a page of a plane begins. Raises BadInput if this rank does not have it."""
        if (layer, part) not in self.plane_index or not 0 <= page < self.pages:
            raise BadInput(f"KV layout: this rank has no page {page} in plane {part!r} of layer {layer}")
        return int(self.starts[self.plane_index[layer, part]] + page * self.page_stride)


class ReleasedPool:
    """The members that ``KVPool`` had."""

    @classmethod
    def on_cuda(cls: Any, layout: Any, device: int = 0) -> Any:
        """A pool in fresh zeroed memory of a CUDA device. Raises BadInput if there is no such device."""
        torch = import_module("torch")
        if device >= torch.cuda.device_count():
            raise BadInput(f"KV pool: torch {torch.__version__} sees no CUDA device {device}; use host memory")
        shape, dtype = (len(layout.planes), layout.pages, *layout.page_shape), getattr(torch, layout.dtype)
        planes = torch.zeros(shape, dtype=dtype, device=f"cuda:{device}")
        return cls.adopt(layout, dict(zip(layout.planes, planes, strict=True)))

    def page_view(self: Any, layer: int, part: str, page: int) -> Any:
        """One page of one plane, uint8 [page_bytes], as the memory itself. Raises BadInput on CUDA."""
        if self.kind != "host":
            raise BadInput("KV pool: page_view needs host memory; use get and put")
        return self.get(layer, part, page)

    def row_view(self: Any, row: int) -> Any:
        """One aux row, uint8 [row_bytes], as the memory itself. Raises BadInput on CUDA."""
        if self.kind != "host":
            raise BadInput("KV pool: row_view needs host memory; use get_row and put_row")
        return import_module("numpy").frombuffer(self._row(row), "uint8")

    def clear_page(self: Any, page: int) -> None:
        """Zero one page of every plane."""
        for plane in self.layout.planes:
            self._page(*plane, page)[:] = 0


BOOTSTRAP_NAMES: Final = {
    **dict.fromkeys(("BootstrapServer", "Limits"), "server"),
    **dict.fromkeys(("BootstrapClient", "Caller", "Reply"), "client"),
    **dict.fromkeys(("Coordinate", "Endpoint", "RankInfo", "Topology"), "rows"),
}


def bootstrap_name(name: str) -> Any:
    """One of the names that the package ``kvpoll.runtime.bootstrap`` exported."""
    if name not in BOOTSTRAP_NAMES:
        raise AttributeError(f"module 'kvpoll.runtime.bootstrap' has no attribute {name!r}")
    return getattr(import_lazily(f"kvpoll.runtime.bootstrap.{BOOTSTRAP_NAMES[name]}"), name)


def memory_transport() -> Any:
    """The class behind ``transports.make("memory", ...)``. It is loaded by name, since it builds on the runtime."""
    return import_module(f"{__package__}.memory_transport").MemoryTransport
