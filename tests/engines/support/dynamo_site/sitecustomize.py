"""Patches every process of a Dynamo worker under test. They are spawned, so they inherit none."""

import os
from pathlib import Path

from engines.support import gated_send  # noqa: F401

# Dynamo imports torchvision with either engine, so both need the stubs.
from kvpoll.harness.servers import cpu_stubs, plain_cpu  # noqa: F401

if model := os.environ.get("SGLANG_MODEL_ON_CPU"):
    from kvpoll.harness.servers import cpu_kernels

    cpu_kernels.declare_missing_operators()  # Dynamo imports models that look them up
    cpu_kernels.install(Path(model))
