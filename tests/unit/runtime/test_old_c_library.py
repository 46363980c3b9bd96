"""kvpoll works on a Python that was built against an old C library, and a failed lazy import shows
its cause.
"""

import json
import os
from pathlib import Path

import pytest
from support import processes

from kvpoll.runtime.system import linux

PYTHONS = Path(__file__).parents[2] / "tools/pythons"

HIDE = """
import fcntl, mmap, os, signal, socket
for module, prefixes in (
    (os, ("memfd_", "MFD_", "pidfd_")), (fcntl, ("F_SEAL_", "F_ADD_SEALS", "F_GET_SEALS")), (mmap, ("MADV_POPULATE",)),
    (signal, ("pidfd_",)), (socket, ("TCP_USER_TIMEOUT", "SO_PROTOCOL")),
):
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)
"""


def python(*arguments, **variables):
    return processes.run(processes.python(*arguments), variables=variables, status=None)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "seals"), [("tcp", []), ("shm", [7])])
def test_a_transfer_works_without_the_newer_names(
    transport: str, seals: list[int], tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(HIDE)
    path = os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    assert "AttributeError" in python("-c", "import os; os.memfd_create", PYTHONPATH=path).stderr
    done = python(PYTHONS / "byte_transfer.py", transport, PYTHONPATH=path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "same_bytes": True,
        "transport": transport,
        "writer_threads": [f"kvpoll-{transport}-to-D"],
        "seals": seals,
        "inherited": False,
        "defects": [],
    }


def test_the_system_call_is_made_directly_where_the_c_library_has_no_wrapper(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(
        linux, "_libc", type("Old", (), {"syscall": staticmethod(linux._libc.syscall)})
    )
    with os.fdopen(linux.memfd_create("direct"), "rb") as file:
        assert Path(f"/proc/self/fd/{file.fileno()}").readlink().name == "memfd:direct (deleted)"
    with pytest.raises(OSError, match="Invalid argument"):
        linux.memfd_create("direct", 1 << 20)


BREAK = """
import sys
class Broken:
    def find_spec(name, path=None, target=None):
        if name == {module!r}:
            raise AttributeError("module 'fcntl' has no attribute 'F_NEW'")
import {package}
sys.modules.pop({module!r}, None)
sys.meta_path.insert(0, Broken)
from {package} import {name}
"""


@pytest.mark.parametrize(
    ("package", "name", "module"),
    [
        ("kvpoll.runtime", "Sizes", "kvpoll.statemachine.mapping"),
        ("kvpoll.sim", "Scenario", "kvpoll.sim.inputs.scenario"),
        ("kvpoll.reports", "Story", "kvpoll.reports.drawing.reading"),
        ("kvpoll.testing", "invariant", "kvpoll.sim.inputs.own_invariants"),
    ],
)
def test_a_failed_lazy_import_shows_its_cause(package: str, name: str, module: str) -> None:
    last = python(
        "-c", BREAK.format(package=package, name=name, module=module)
    ).stderr.splitlines()[-1]
    assert (
        last
        == f"ImportError: {module} cannot be imported: AttributeError: module 'fcntl' has no attribute 'F_NEW'"
    )


def test_the_check_of_other_pythons_says_what_it_needs(tmp_path: Path) -> None:
    done = python(PYTHONS / "check_pythons.py", PATH=str(tmp_path), **processes.WITH_SUPPORT)
    assert (done.returncode, done.stderr.partition(";")[0]) == (
        1,
        "none of micromamba, mamba and conda is on PATH",
    )
