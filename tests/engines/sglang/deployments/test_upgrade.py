"""Each step of a rolling upgrade from the last release, on real SGLang servers with LoRA."""

import asyncio

import pytest
from engines.sglang.support.models import lora
from engines.support.asking import answered
from support.release_source import LAST_COMMIT, unpacked

from kvpoll.harness.servers.server import Launch, prompt, running
from kvpoll.harness.servers.sglang import SGLang, SGLangPair

COUNT = 6
LORA = ["--enable-lora", "--lora-backend", "torch_native", "--lora-paths"]


@pytest.mark.parametrize("old_side", ["prefill", "decode"])
def test_a_mixed_pair_serves_an_equal_adapter_and_refuses_another(model, tmp_path, old_side):
    released = Launch(source=str(unpacked(LAST_COMMIT, tmp_path) / "src"))
    for seed, name in enumerate(("same", "prefill", "decode", "single")):
        lora(tmp_path / f"of-{name}", seed)

    class Mixed(SGLangPair):
        def start(self, name, *more):
            adapters = [f"same={tmp_path}/of-same", f"differs={tmp_path}/of-{name}"]
            flags = [*self.backend, *more, *LORA, *adapters]
            launch = released if name == old_side else Launch()
            return self.adopt(SGLang(name, self.model, self.folder, flags, {}, launch=launch))

    with running(Mixed(model, tmp_path)) as pair:
        asked = prompt(40)
        alone = pair.tokens(asyncio.run(pair.third.complete(asked, COUNT, lora_path="same")))
        assert answered(pair, asked, COUNT, lora_path="same") == alone
        assert answered(pair, asked, COUNT) == asyncio.run(pair.single(asked, COUNT)) != alone
        refusal = answered(pair, asked, COUNT, lora_path="differs")
        assert "the LoRA adapter differs" in refusal or "another prompt" in refusal
