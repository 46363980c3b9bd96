"""Lets a test stop and start the bootstrap server of SGLang's prefill.

The test uses a ``BootstrapControl`` in the folder of the trace.
"""

import json
import os
from pathlib import Path

from kvpoll.engines.sglang.backend import CLASSES
from kvpoll.harness.servers.bootstrap import Controlled

options = json.loads(os.environ["KVPOLL_OPTIONS"])
CLASSES["bootstrap_server"] = Controlled.through(Path(options["trace"]).parent)
