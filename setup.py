"""Where the rooms of the package are, which pyproject.toml cannot say for every checkout, and what
a wheel leaves out.

src/kvpoll has a symbolic link to each room. Git writes a link as a small file where it may not make
links (core.symlinks=false, downloads as zip), and a source distribution made there has not even
that: then the rooms are taken from where they really are.
"""

import sysconfig
from pathlib import Path

from setuptools import Extension, find_packages, setup
from setuptools.command.build_py import build_py

# They only build this repository's pages and pictures. An editable install, which the Makefile
# uses, still has them.
DOC_TOOLS = {
    "kvpoll.commands": ("picture", "reference"),
    "kvpoll.reports.pages": ("day", "defect_pages", "engines", "race_list"),
    "kvpoll.reports.viewer": ("screenshot",),
}


class BuildWithoutDocTools(build_py):
    """Leaves out single modules; setuptools' options exclude only whole packages."""

    def find_package_modules(self, package: str, package_dir: str) -> list[tuple[str, str, str]]:
        """The package, name and file of each module to ship."""
        found = super().find_package_modules(package, package_dir)
        return [each for each in found if each[1] not in DOC_TOOLS.get(package, ())]


packages = find_packages("src")
folders = {"": "src"}
for room in ("spec", "statemachine", "sim", "runtime", "reports"):
    if not Path("src/kvpoll", room).is_dir():
        folders[f"kvpoll.{room}"] = room
        packages += [f"kvpoll.{room}", *(f"kvpoll.{room}.{name}" for name in find_packages(room))]

# Optional: without a compiler shm copies more slowly, which `kvpoll doctor` says, and the explorer
# is slower.
extensions = [
    Extension(
        "kvpoll." + source.removesuffix(".c").replace("/", "."),
        [source],
        depends=[str(header) for header in Path(source).parent.glob("*.h")],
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
    cmdclass={"build_py": BuildWithoutDocTools},
    options=options,
)
