"""Sends functions to the worker of an engine, which HTTP cannot do.

The arguments are the model and the checks to skip. It prints the outcome of each call.
"""

import sys
from importlib.util import find_spec

from tools.weights_cost import start

from kvpoll.spec.source import BadInput


def main(model, *skipped):
    try:
        engine = start(model, skipped)
    except BadInput as error:
        print(f"start: {error}")
        return
    calls = {
        "collective_rpc": lambda: engine.collective_rpc(lambda worker: None),
        "apply_model": lambda: engine.apply_model(id),
        "keyword": lambda: engine.collective_rpc("apply_model", kwargs={"fn": id}),
        "vLLM's own method": lambda: engine.collective_rpc("get_model_inspection"),
    }
    if find_spec("vllm_router") and find_spec("vllm_router.worker_kv_layout"):
        from vllm_router.worker_kv_layout.mooncake import _worker_lookup_layout

        calls["vllm-router"] = lambda: engine.collective_rpc(_worker_lookup_layout)
    for way, call in calls.items():
        try:
            call()
            print(f"{way}: ran")
        except Exception as error:  # vLLM passes on only the text.
            print(f"{way}: {'refused' if 'skip_checks' in str(error) else error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
