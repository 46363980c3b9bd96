"""NIXL's backend LIBFABRIC, which the tests of hosts know as the transport "libfabric".

``make test-libfabric`` installs it. It runs over libfabric's provider tcp, which is not EFA.
"""

import ctypes
import os
import sys
from pathlib import Path

FOLDER = os.environ.get("KVPOLL_LIBFABRIC")
IF_INSTALLED = ("libfabric",) if FOLDER else ()
OPTIONS = {"backend": "LIBFABRIC"}


def load():
    """Load what the backend is linked to, and choose a NIXL that fits this libfabric."""
    mock = Path(os.environ["KVPOLL_MOCK_CUDA"])
    sys.path.insert(0, str(mock))
    if os.environ.get("MOCK_NIXL") == "oldest":
        sys.path.insert(0, str(mock / "oldest"))
    for name in ("libcuda.so.1", "libcudart.so.12"):
        ctypes.CDLL(mock / name)
    for name in ("libfabric.so.1", "libhwloc.so.15"):
        ctypes.CDLL(Path(FOLDER, "lib", name))
