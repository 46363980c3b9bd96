"""SGLang behind sglang-router. Prefill has the smaller pool, so that it alone rejects
some prompts.
"""

from typing import ClassVar

import requests
from engines.sglang.support.legs import ADMIN_KEY
from engines.support.routers import BEHIND_SGLANG_ROUTER
from tools.day import launch
from tools.day.fleet import SIDES, SLOTS, Fleet
from tools.day.models import ADAPTER

from kvpoll.harness.servers.server import Launch
from kvpoll.harness.servers.sglang import SGLang
from kvpoll.harness.workers.ports import free_port

FLAGS = [
    *ADMIN_KEY, "--enable-lora", "--lora-backend", "torch_native", "--max-lora-rank", "8",
    "--lora-target-modules", "q_proj", "k_proj", "v_proj",
]  # fmt: skip


class SGLangFleet(Fleet):
    ENGINE = "sglang"
    BUILT_IN = "mooncake"
    MODEL: ClassVar = {}
    PAUSES: ClassVar = {"keep": "in_place", "retract": "retract", "abort": "abort"}
    REJECTED: ClassVar = {"by both": (5000, 4), "by one side": (2500, 4)}
    PATIENCE_S = 10
    """How long the client of a rejected request waits. With Mooncake, the second gets no answer for
    minutes.
    """

    def launch(self, side, name, source):
        port = free_port()
        flags = [*FLAGS, "--disaggregation-transfer-backend", self.connector]
        flags += ["--disaggregation-bootstrap-port", str(port)]
        flags += (
            ["--max-total-tokens", "2048"]
            if side == "prefill"
            else ["--max-running-requests", str(SLOTS)]
        )
        how = Launch(launch.sglang, source=source, name=name)
        model = self.checkpoints[-1]
        server = SGLang(
            side, model, self.folder, flags, {}, variables=BEHIND_SGLANG_ROUTER, launch=how
        )
        server.urls = [server.url]
        server.bootstrap_port = port
        return server

    def route(self, removed=None):
        url = f"{self.router.url}/workers"
        if removed is None:
            added = self.servers[-1]
            body = {"url": added.url, "worker_type": added.side}
            if added.side == "prefill":
                body["bootstrap_port"] = added.bootstrap_port
            requests.post(url, json=body, timeout=60).raise_for_status()
        else:
            requests.delete(
                f"{url}/{self.router.workers()[removed.url]['id']}", timeout=60
            ).raise_for_status()
        self.router.wait_routed(self.urls())

    def request(self, prompt, tokens, adapter, sampling):
        sampling = {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True} | sampling
        return "/generate", {
            "input_ids": prompt,
            "sampling_params": sampling,
            "lora_path": ADAPTER if adapter else None,
        }

    def answer(self, body):
        return None if body["meta_info"]["finish_reason"]["type"] == "abort" else body["output_ids"]

    def pause(self, mode, sides=SIDES):
        self.post("pause_generation", sides, mode=mode)

    def resume(self, sides=SIDES):
        self.post("continue_generation", sides)

    def train(self, checkpoint):
        with self.timed("stop the rollouts"), self.aborting():
            self.pause("abort")
        with self.timed("load the weights"):
            self.post("update_weights_from_disk", model_path=str(checkpoint))
        self.checkpoints.append(checkpoint)
        self.resume()

    def load_adapter(self):
        self.post("load_lora_adapter", lora_name=ADAPTER, lora_path=str(self.models.adapter))

    def unload_adapter(self):
        self.post("unload_lora_adapter", lora_name=ADAPTER)
