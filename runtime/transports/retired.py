"""Transport options that earlier releases had. They are still accepted, so that old configurations
keep working.
"""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

RETIRED_OPTIONS: Final = {
    "shm": ("socket_dir", "bytes_per_s"),
    "tcp": ("lanes", "stall_s", "buffer_bytes", "bytes_per_s"),
    "nixl": ("net_devices", "tls", "deadline_s"),
    "mooncake": ("deadline_s",),
    "cuda_ipc": ("direction", "backend", "kernel", "deadline_s"),
}
"""Transport name -> the options that its constructor no longer has."""

UCX_VARIABLES: Final = {"net_devices": "UCX_NET_DEVICES", "tls": "UCX_TLS"}
"""Retired option -> the environment variable that it sets, unless that is set already."""

Init = TypeVar("Init", bound=Callable[..., None])


def accepts_retired_options(init: Init) -> Init:
    """Make a transport's ``__init__`` accept its retired options. All but ``UCX_VARIABLES`` only
    cause a warning.
    """

    @functools.wraps(init)
    def without_retired(self: Any, *arguments: Any, **options: Any) -> None:
        for option in RETIRED_OPTIONS.get(self.name, ()):
            if (value := options.pop(option, None)) is None:
                continue
            if option in UCX_VARIABLES:
                os.environ.setdefault(UCX_VARIABLES[option], value)
            else:
                warnings.warn(
                    f"the option {option!r} of the {self.name} transport has no effect any more",
                    stacklevel=2,
                )
        init(self, *arguments, **options)

    return cast(Init, without_retired)
