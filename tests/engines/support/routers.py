"""The engines' own routers, in front of prefill and decode servers."""

import requests
from support.waiting import until

from kvpoll.harness.servers.server import Server, flag, run_python
from kvpoll.harness.workers.ports import free_port

MODULES = {"sglang": "sglang_router.launch_router", "vllm": "vllm_router.launch_router"}
DISAGGREGATION = {"sglang": "--pd-disaggregation", "vllm": "--vllm-pd-disaggregation"}
ROUTED_LIMIT_S = 120

BEHIND_SGLANG_ROUTER = {"SGLANG_TIMEOUT_KEEP_ALIVE": "60"}
"""What docs/serve.md sets on each server. Otherwise the router can lose a leg (sglang#20851)."""


class Router(Server):
    """The router of "vllm" or "sglang" with these arguments, which include its ``--port``."""

    def __init__(self, engine, folder, arguments):
        super().__init__("router", folder, port=flag(arguments, "--port"))
        # SGLang's router would import all of SGLang, only to see whether it can trace.
        code = f"import runpy, sys; sys.modules['sglang'] = None; runpy.run_module({MODULES[engine]!r}, run_name='__main__')"
        own = ["--host", "127.0.0.1", "--policy", "round_robin"]
        own += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
        self.start(run_python, ["-c", code, *arguments, *own], {})

    def workers(self):
        """Return what the router reports of each server, by URL. A DP rank's URL ends in "@N"."""
        workers = requests.get(f"{self.url}/workers", timeout=60).json()["workers"]
        return {each["url"]: each for each in workers}

    def wait_routed(self, urls):
        """Wait until the router has exactly these servers, and finds all of them healthy."""

        def has_all():
            workers = self.workers()
            known = {url.partition("@")[0] for url in workers}
            return known == set(urls) and all(each["is_healthy"] for each in workers.values())

        until(has_all, lambda: f"the router has {urls}, and not {self.workers()}", ROUTED_LIMIT_S)


def start_router(group, engine, folder, prefills, decodes, *more):
    """Start a router in a group of servers, and return it once it uses all of these.

    prefills: the URL of each prefill server, with its bootstrap port for SGLang and None for vLLM.
    decodes: the URLs of the decode servers. more: further arguments of the router.
    """
    arguments = [
        DISAGGREGATION[engine],
        "--port",
        str(free_port()),
        "--worker-startup-check-interval",
        "1",
        *more,
    ]
    for url, bootstrap_port in prefills.items():
        arguments += ["--prefill", url]
        if bootstrap_port is not None:
            arguments.append(str(bootstrap_port))
    for url in decodes:
        arguments += ["--decode", url]
    router = group.adopt(Router(engine, folder, arguments))
    router.wait_ready()
    router.wait_routed([*prefills, *decodes])
    return router
