"""The tested code as a command line names it, which another process can load again."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.fuzzing import targets
from kvpoll.sim.inputs.user_files import importing_from, run_file
from kvpoll.spec.source import BadInput, nearest

SETTINGS: Final = ("flags", "prefill_flags", "decode_flags", "fields")


class Named(NamedTuple):
    """The arguments of ``kvpoll fuzz`` that say what is tested."""

    backend: str
    decode: str = ""
    schedulers: bool | None = None
    flags: str = ""
    prefill_flags: str = ""
    decode_flags: str = ""
    fields: str = ""

    @property
    def where(self) -> str:
        """The MODULE or FILE.py of a backend that is named with one, or else ""."""
        is_json = self.backend.lstrip().startswith("{")
        return "" if is_json else self.backend.rpartition(":")[0]

    @property
    def file(self) -> Path | None:
        """The file of FILE.py:NAME."""
        return Path(self.where) if self.where.endswith(".py") else None

    def words(self) -> list[str]:
        """Return it as arguments of the command."""
        words = [self.backend]
        if self.decode:
            words += ["--decode", self.decode]
        if self.schedulers is not None:
            words.append("--schedulers" if self.schedulers else "--no-schedulers")
        return words + [f"--{name.replace('_', '-')}={text}" for name, text in self._settings()]

    def load(self, module: str = "") -> Any:
        """Return what ``fuzz`` takes as its backend. Raises BadInput.

        module: import this in place of running the backend's file.
        """
        backend = self._object(module)
        if self.decode:
            backend = targets.vllm_connector(backend, self.decode)
        if self.schedulers is not None:
            backend = targets.driver_of(backend, self.schedulers)
        if settings := dict(self._settings()):
            backend = targets.configured(backend, **settings)
        return backend

    def _settings(self) -> list[tuple[str, str]]:
        return [(name, text) for name in SETTINGS if (text := getattr(self, name))]

    def _object(self, module: str) -> Any:
        """Load what MODULE:NAME or FILE.py:NAME names. Other text is returned as it is."""
        given = self.backend
        if given.endswith(".py"):
            raise BadInput(f"{given}: name the backend's class too, as in {given}:MyBackend")
        if not self.where:
            return given
        import_module("kvpoll.harness.servers.cpu_stubs")  # The module may import SGLang.
        if self.file and not module:
            found = run_file("backend", given)[0]
        else:
            found = self._import(module or self.where)
        name = given.rpartition(":")[2]
        if name not in found:
            public = [defined for defined in found if not defined.startswith("_")]
            raise BadInput(f"{self.where} has no {name!r}{nearest(name, public)}")
        return found[name]

    def _import(self, module: str) -> dict[str, Any]:
        """Return what a module defines. It may be in the working directory."""
        folders = [self.file.resolve().parent] if self.file else []
        try:
            with importing_from(*folders, Path.cwd()):
                return vars(import_module(module))
        except Exception as error:
            raised = f"{type(error).__name__}: {error}"
            raise BadInput(f"{self.where} cannot be imported: {raised}") from None
