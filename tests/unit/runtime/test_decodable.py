"""No message type is left for a thread to prepare: two that did so at once crashed decode on its
first long write.
"""

from pathlib import Path

import pytest
from support import processes

ROOT = Path(__file__).parents[3]

UNPREPARED = """
import importlib, sys
import msgspec

def prepares(form):
    calls = []  # of Python code, in which another thread could take over
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame))
    msgspec.msgpack.Decoder(form)
    sys.setprofile(None)
    return bool(calls)

def subclasses(base):
    return [form for each in base.__subclasses__() for form in (each, *subclasses(each))]

class Control(msgspec.Struct):
    number: int

for name in sys.argv[1:]:
    importlib.import_module(name)
ours = ("kvpoll.runtime", "kvpoll.engines", "__main__")
forms = [each for each in subclasses(msgspec.Struct) if each.__module__.startswith(ours) and each.__struct_fields__]
assert {"Hello", "Frame", "Offer", "Topology", "Description"} <= {each.__name__ for each in forms}
print(*(f"{each.__module__}.{each.__name__}" for each in forms if prepares(each)))
"""


def test_every_message_type_is_prepared_by_its_import():
    pytest.importorskip("torch")
    names = [
        ".".join(("kvpoll", *path.relative_to(folder.parent).with_suffix("").parts))
        for folder in (ROOT / "runtime", ROOT / "src/kvpoll/engines")
        for path in folder.rglob("[!_]*.py")
        if "transports" in path.parts or "msgspec" in path.read_text()
    ]
    found = processes.run(processes.python("-c", UNPREPARED, *names)).stdout
    # Only the checker decodes the watcher's recordings, in one thread.
    unprepared = [name for name in found.split() if not name.startswith("kvpoll.engines.watch.")]
    assert unprepared == ["__main__.Control"], "decorate the others with @decodable"
