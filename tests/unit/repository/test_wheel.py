"""What the wheel contains. ``compat/test_installed_wheel.py`` installs and uses it."""

import runpy
import sysconfig
import zipfile
from pathlib import Path

import pytest
from support import processes
from support.wheel import PACKAGES, ROOT, copy_sources, wheel

pytestmark = pytest.mark.slow


def names_in_wheel():
    with zipfile.ZipFile(wheel()) as archive:
        return set(archive.namelist())


def files(folders, *suffixes):
    """The files with these suffixes, each under its real name only."""
    found = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    return [path for path in found if path.suffix in suffixes and path.resolve() == path]


def packaged(path):
    """Where a file of the repository lies in the wheel."""
    inside = path.relative_to(ROOT)
    return (
        inside.relative_to("src") if inside.parts[0] == "src" else Path("kvpoll") / inside
    ).as_posix()


def test_the_wheel_holds_every_module_and_data_file_and_no_recorded_result():
    """setuptools must follow the package links, and every folder with code needs an __init__.py."""
    names = names_in_wheel()
    absent = {packaged(path) for path in files([*PACKAGES, "src/kvpoll"], ".py")} - names
    assert absent == set()
    assert [name for name in names if name.startswith("kvpoll/reports/results/")] == []
    assert "kvpoll/statemachine/__init__.py" in names
    assert "kvpoll/py.typed" in names
    data = {packaged(path) for path in files(["spec", "sim"], ".toml")}
    assert data - names == set()
    assert {name for name in names if not name.startswith(("kvpoll/", "kvpoll-"))} == set()
    assert any(name.endswith("/licenses/LICENSE") for name in names)


def built_files(source):
    """The files that a wheel of this folder would get."""
    processes.run(processes.python("setup.py", "build", "--build-lib", "built"), cwd=source)
    built = source / "built"
    return {path.relative_to(built).as_posix() for path in built.rglob("*") if path.is_file()}


def test_a_checkout_without_symbolic_links_and_its_source_distribution_build_the_same_files(
    tmp_path,
):
    """Where git cannot make a link, it writes a file with the link's target. Most modules were then
    left out silently.
    """
    checkout = copy_sources(tmp_path / "checkout")
    for package in PACKAGES:
        link = checkout / "src" / "kvpoll" / package
        link.unlink()
        link.write_text(f"../../{package}", encoding="utf-8")
    build_sdist = processes.python(
        "-c", "from setuptools import build_meta; build_meta.build_sdist('..')"
    )
    processes.run(build_sdist, cwd=checkout)
    [sdist] = tmp_path.glob("kvpoll-*.tar.gz")
    processes.run(["tar", "-xf", sdist], cwd=tmp_path)

    expected = {name for name in names_in_wheel() if name.startswith("kvpoll/")}
    assert built_files(checkout) == expected
    assert built_files(tmp_path / sdist.name.removesuffix(".tar.gz")) == expected


@pytest.mark.parametrize("is_free_threaded", [False, True])
def test_only_a_python_with_the_gil_builds_for_the_stable_abi(monkeypatch, is_free_threaded):
    given = {}
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("setuptools.setup", given.update)
    monkeypatch.setitem(sysconfig.get_config_vars(), "Py_GIL_DISABLED", int(is_free_threaded))
    runpy.run_path("setup.py")
    assert bool(given["ext_modules"]) == bool(given["options"]) == (not is_free_threaded)
