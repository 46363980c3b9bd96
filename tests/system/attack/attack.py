"""Attacks that once broke the runtime, each in a process of its own: attack.py [NAME or its
beginning ...].

An attack is a function of an ``attacks_*`` module whose name begins with d and its number. Its
docstring says what went wrong once. It asserts that the attack took place, and that it did no harm.
Exit status 1: one has failed.
"""

import contextlib
import faulthandler
import importlib
import re
import sys
import tempfile
import time
from pathlib import Path

from support import processes
from system.attack.attack_stage import AT_END

LIMIT_S = 180
MODULES = [
    importlib.import_module(f"system.attack.{path.stem}")
    for path in Path(__file__).parent.glob("attacks_*.py")
]
ATTACKS = {
    name: each
    for module in MODULES
    for name, each in vars(module).items()
    if re.match(r"d\d\d", name)
}


def holds(name: str) -> bool:
    """Run one, with a secret and temporary files of its own, and say how it went. None of its
    processes outlives it.
    """
    begun_s = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, __file__, "--here", name]
        variables = {"XDG_STATE_HOME": folder, "TMPDIR": folder}
        # Errors go into the pipe too, since some attacks let no file grow.
        with processes.Process(command, variables=variables, merge_stderr=True) as process:
            with contextlib.suppress(TimeoutError):
                process.wait(LIMIT_S)
            has_held = process.poll() == 0
    print(
        f"{'ok' if has_held else 'FAILED':6} {time.monotonic() - begun_s:5.1f} s  {name}",
        flush=True,
    )
    if not has_held:
        print(process.stdout[-6000:], flush=True)
    return has_held


def main(wanted: list[str]) -> int:
    if wanted[:1] == ["--here"]:
        faulthandler.dump_traceback_later(LIMIT_S - 10)  # where it hangs
        with AT_END:
            ATTACKS[wanted[1]]()
        return 0
    for start in wanted:
        if not any(name.startswith(start) for name in ATTACKS):
            print(
                f"no attack begins with {start!r}; there are:",
                *sorted(ATTACKS),
                sep="\n  ",
                file=sys.stderr,
            )
            return 2
    begun_s = time.monotonic()
    held = [holds(name) for name in sorted(ATTACKS) if name.startswith(tuple(wanted) or "")]
    print(f"{sum(held)} of {len(held)} attacks did no harm, in {time.monotonic() - begun_s:.0f} s")
    return 0 if all(held) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
