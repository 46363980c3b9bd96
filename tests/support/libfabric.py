"""NIXL's backend LIBFABRIC, which the tests of hosts know as the transport "libfabric".

``make test-libfabric`` installs it. It runs over libfabric's provider tcp, which is not EFA.
"""

import ctypes
import os
from pathlib import Path

from support.emulated_cuda import driver

FOLDER = os.environ.get("KVPOLL_LIBFABRIC")
IF_INSTALLED = ("libfabric",) if FOLDER else ()
OPTIONS = {"backend": "LIBFABRIC"}


def load():
    """Load what the backend is linked to, and choose a NIXL that fits this libfabric."""
    driver.choose_libraries()
    for name in ("libcuda.so.1", "libcudart.so.12"):
        ctypes.CDLL(Path(driver.FOLDER, name))
    for name in ("libfabric.so.1", "libhwloc.so.15"):
        ctypes.CDLL(Path(FOLDER, "lib", name))
