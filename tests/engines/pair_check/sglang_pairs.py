"""SGLang servers for the check, with metrics and the faults of ``sglang_faults``."""

# sets the environment of SGLang's import
from kvpoll.harness.servers.sglang import SGLang, SGLangPair

# isort: split
from engines.support.routers import BEHIND_SGLANG_ROUTER

FAULTS = "engines.pair_check.sglang_faults"


class CheckedPair(SGLangPair):
    """flags: further arguments of both servers."""

    def __init__(self, model, folder, backend, flags=(), has_tokenizer=False):
        self.is_stock = backend != "kvpoll"
        self.flags = ["--enable-metrics", *flags]
        self.has_tokenizer = has_tokenizer
        super().__init__(model, folder, backend, has_single=False)

    def start(self, name, *more):
        arguments = [*self.backend, *self.flags, *more]
        options = {"name": f"D{len(self.started)}"} if name == "decode" else {}
        settings = (options, FAULTS, BEHIND_SGLANG_ROUTER)
        server = SGLang(
            name, self.model, self.folder, arguments, *settings, has_tokenizer=self.has_tokenizer
        )
        return self.adopt(server)
