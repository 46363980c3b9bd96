"""SGLang's servers behind sglang-router."""

from engines.support.routers import BEHIND_SGLANG_ROUTER
from tools.combinations import launch
from tools.combinations.cases import POOL_TOKENS
from tools.combinations.host_caches import LOADED, STORED
from tools.combinations.results import BUILT_IN
from tools.combinations.servers import Deployment

from kvpoll.harness.servers.server import Launch
from kvpoll.harness.servers.sglang import SGLang

COMMON = f"--served-model-name tiny --max-total-tokens {POOL_TOKENS} --num-reserved-decode-tokens 32 --enable-metrics --grammar-backend xgrammar"
HOST_CACHE = (
    "--hicache-io-backend direct --hicache-mem-layout layer_first --hicache-ratio 8 --hicache-storage-backend file "
    '--hicache-storage-backend-extra-config {"prefetch_threshold":16}'
)
FLAGS = {
    "dp": ("", "--dp-size 2"),
    "tp": ("", "--tp-size 2"),
    "pp": ("", "--pp-size 2"),
    "api": ("", "--tokenizer-worker-num 2"),
    "overlap": ("--disable-overlap-schedule", ""),
    "prefix": ("--disable-radix-cache", ""),
    "hicache": ("", f"--enable-hierarchical-cache {HOST_CACHE}"),
    "offload": ("", f"--disaggregation-decode-enable-offload-kvcache {HOST_CACHE}"),
}
"""Without and with each feature."""

ON_DECODE = FLAGS | {"prefix": ("", "--disaggregation-decode-enable-radix-cache")}
WORKERS = {
    "SGLANG_HTTP_SERVER_APP_PATH": "engines.sglang.injected.stubbed_app:app",
    "SGLANG_UVICORN_WORKER_HEALTHCHECK_TIMEOUT": "300",
}


class SGLangDeployment(Deployment):
    def launch(self, name, features, variables):
        known = ON_DECODE if name == "decode" else FLAGS
        flags = " ".join(
            [COMMON, *(each[feature in features] for feature, each in known.items())]
        ).split()
        flags += [
            "--disaggregation-transfer-backend",
            "mooncake" if self.contender == BUILT_IN else "kvpoll",
        ]
        flags += ["--disaggregation-bootstrap-port", str(self.bootstrap_port)]
        variables |= {"SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR": str(self.folder / "storage")}
        variables |= WORKERS if "api" in features else {}
        how = Launch(launch.sglang, variables, self.source)
        return SGLang(
            name,
            self.model,
            self.folder,
            flags,
            {},
            variables=BEHIND_SGLANG_ROUTER,
            launch=how,
            has_tokenizer=True,
        )

    def host_copies(self, side):
        features = self.row.features(side)
        return [STORED, LOADED] if "hicache" in features else [STORED] * ("offload" in features)
