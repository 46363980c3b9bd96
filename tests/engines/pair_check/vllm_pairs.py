"""vLLM servers for the check. A file "truncate" beside its log halves each of NIXL's reads."""

import os
from importlib import import_module
from pathlib import Path

# sets the environment of vLLM's import
from kvpoll.harness.servers.vllm import VLLM, VLLMPair, serve

# isort: split
from kvpoll.harness.servers.server import DELAY, Launch


def serve_with_nixl(arguments):
    import_module("tools.confirm.nixl_on_cpu")
    agent = import_module("nixl._api").nixl_agent
    prepare = agent.make_prepped_xfer
    switch = Path(os.environ[DELAY]).with_name("truncate")

    def truncated(self, operation, local, local_ids, remote, remote_ids, *more, **options):
        kept = len(local_ids) // 2 if switch.exists() else len(local_ids)
        ids = (local, local_ids[:kept], remote, remote_ids[:kept])
        return prepare(self, operation, *ids, *more, **options)

    agent.make_prepped_xfer = truncated
    serve(arguments)


class CheckedPair(VLLMPair):
    def start(self, name, *more, model=None, has_connector=True):
        transfer = self.transfer_config(name) if has_connector else {}
        launch = Launch(serve_with_nixl if self.connector == "nixl" else None)
        arguments = [*self.arguments.get(name, ()), *more]
        return self.adopt(VLLM(name, model or self.model, self.folder, transfer, arguments, launch))
