"""Finds the packages and the C extensions, which pyproject.toml cannot do for every checkout.

src/kvpoll has a symbolic link to each room. Git writes a link as a small file where it may not make
links (core.symlinks=false, downloads as zip), and a source distribution made there has not even
that: then the rooms are taken from where they really are.
"""

import sysconfig
from pathlib import Path

from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext


class BuildForEveryPython(build_ext):
    """Gives the extensions the one ending that every Python with the stable ABI looks for."""

    def get_ext_filename(self, fullname: str) -> str:
        """Leave out the platform, which setuptools adds under Python 3.15."""
        return f"{Path(*fullname.split('.'))}.abi3.so"

    def run(self) -> None:
        """Also remove earlier builds with another ending, which Python would prefer."""
        super().run()
        for extension in self.extensions:
            in_build = Path(self.build_lib, self.get_ext_filename(extension.name))
            for built in (in_build, Path(self.get_ext_fullpath(extension.name))):
                stem = built.name.partition(".")[0]
                for stale in set(built.parent.glob(f"{stem}.*so")) - {built}:
                    stale.unlink()


packages = find_packages("src")
folders = {"": "src"}
for room in ("spec", "statemachine", "sim", "runtime", "reports"):
    if not Path("src/kvpoll", room).is_dir():
        folders[f"kvpoll.{room}"] = room
        packages += [f"kvpoll.{room}", *(f"kvpoll.{room}.{name}" for name in find_packages(room))]

# For formats with "#", Python 3.11 and 3.12 need these functions of the stable ABI. Headers from
# 3.13 on no longer select them, so a wheel that was built there would fail in the engines' Pythons.
sized_functions = [(name, f"_{name}_SizeT") for name in ("PyArg_ParseTuple", "Py_BuildValue")]

# Optional: without a compiler shm copies more slowly, which `kvpoll doctor` says, and the explorer
# is slower.
extensions = [
    Extension(
        "kvpoll." + source.removesuffix(".c").replace("/", "."),
        [source],
        depends=[str(header) for header in Path(source).parent.glob("*.h")],
        define_macros=sized_functions,
        extra_compile_args=["-O3"],
        optional=True,
        py_limited_api=True,
    )
    for source in (
        "runtime/transports/plans/_memcpy.c",
        "sim/explorer/_freezer.c",
        "sim/explorer/_search.c",
    )
]
options = {"bdist_wheel": {"py_limited_api": "cp311"}}

# The extensions rely on the GIL and on the stable ABI. Free-threaded Python has neither, so it gets
# the fallbacks.
if sysconfig.get_config_var("Py_GIL_DISABLED"):
    extensions = []
    options = {}

setup(
    packages=packages,
    package_dir=folders,
    ext_modules=extensions,
    cmdclass={"build_ext": BuildForEveryPython},
    options=options,
)
