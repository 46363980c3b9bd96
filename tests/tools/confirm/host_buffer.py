"""NixlConnector with its host buffer, which vLLM uses for accelerators that NIXL cannot read, and
never on a CPU.
"""

from vllm.distributed.kv_transfer.kv_connector.v1.nixl import NixlConnector


class HostBufferConnector(NixlConnector):
    def __init__(self, *arguments, **more):
        super().__init__(*arguments, **more)
        for part in filter(None, (self.connector_scheduler, self.connector_worker)):
            vars(part).update(use_host_buffer=True, copy_blocks=self.copy_blocks)

    @staticmethod
    def copy_blocks(sources, targets, source_ids, target_ids, direction):
        """What the accelerator's platform would provide."""
        for layer, source in sources.items():
            for ours, theirs in zip(source_ids, target_ids, strict=True):
                targets[layer][theirs].copy_(source[ours])
