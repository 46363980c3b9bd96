"""How a user, and the fuzzer itself, declare a vLLM connector. This needs no vLLM."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from kvpoll.fuzzing.case import Topology

Config = dict[str, Any]
"""A JSON object, such as a ``--kv-transfer-config`` or a request's ``kv_transfer_params``."""

Options = Mapping[str, Mapping[str, Config]]
"""By group and name, what each option adds to ``kv_connector_extra_config``."""

NAME: Final = "kv_connector"
MODULE: Final = "kv_connector_module_path"
EXTRA: Final = "kv_connector_extra_config"
_TIMEOUT_KEY: Final = re.compile("timeout|(^|_)(lease|ttl)")
HOST: Final = "127.0.0.1"


@dataclass(frozen=True)
class Site:
    """Describes one engine of a case, so that a declaration can configure it.

    * side: "prefill" or "decode". An engine that runs alone is "decode".
    * engine_id: as in vLLM, a restart changes it unless the configuration has one.
    * host, port: the engine's address, and the first of its 100 ports. ``kv_port`` is at least 40
      above ``port``.
    * tp, pp: its parallel sizes.
    * options: the names of the options that are on in this case.
    * timeout_s: the longest timeout that the fuzzer does not mistake for a hang.
    * pages: the size of its pool, in pages of 16 tokens.
    * page_bytes: the KV of one page, summed over all of the engine's ranks.
    * folder: a folder that all engines of the case share. No case sees the files of another.
    * dp_rank: its DP rank. As in vLLM, all DP ranks are configured with the same ports.
    """

    side: str
    engine_id: str
    host: str
    port: int
    tp: int
    pp: int
    options: frozenset[str]
    timeout_s: int
    pages: int
    page_bytes: int
    folder: str
    dp_rank: int = 0


@dataclass(frozen=True)
class Call:
    """A client's request as the proxy sees it, with the engines that were chosen for it.

    * id: a unique id. If an entry of a connector's table still contains it after the request has
      ended, that counts as a leak.
    * prompt: the token ids.
    * salt: its ``cache_salt``.
    * t: when it arrived, in seconds.
    """

    id: str
    prompt: list[int]
    prefill: Site
    decode: Site
    salt: str | None = None
    t: float = 0.0


class Proxy:
    """Chooses the ``kv_transfer_params`` of a request's prefill leg and decode leg.

    This base class passes the parameters in prefill's response on to decode. Each case has its own
    instance. Set ``is_concurrent`` if both legs are sent at once.
    """

    is_concurrent: ClassVar[bool] = False

    def request_id(self, call: Call) -> str:
        """Return the ``X-Request-Id`` of both legs, which must contain ``call.id``."""
        return call.id

    def prefill(self, call: Call) -> Config | None:
        """Return the parameters of the prefill leg."""
        return {
            "do_remote_decode": True,
            "do_remote_prefill": False,
            "remote_engine_id": None,
            "remote_block_ids": None,
            "remote_host": None,
            "remote_port": None,
        }

    def decode(self, call: Call, answer: Config | None) -> Config | None:
        """Return the parameters of the decode leg.

        answer: the parameters in prefill's response, or None if ``is_concurrent``.
        """
        return answer

    def finished(self, call: Call, output: list[int], answer: Config | None) -> None:
        """Take note that decode has served a call.

        * output: the generated token ids.
        * answer: the parameters in decode's response.
        """


class Connector:
    """Declares how a vLLM connector is deployed.

    Give a subclass to ``fuzz``, or name it as ``FILE.py:CLASS``. The fuzzer makes an instance for
    each side. Its ``given`` is the configuration as the user gave it, and its ``extra`` is the
    ``kv_connector_extra_config`` in that.

    The connector:

    * config: its ``--kv-transfer-config``.
    * proxy: a subclass of ``Proxy``.
    * libraries: stand-ins for the libraries that it imports, by module name. Each is a module, or a
      dictionary of its members. See ``Port``.
    * lacks: set it to a reason if the fuzzer cannot run the connector. A search then ends with that
      reason.

    What the cases vary:

    * options: ``{group: {option: settings}}``. A case picks at most one option of each group, and
      adds its settings to ``kv_connector_extra_config``. An option is not varied if the
      configuration already has its keys.
    * required: options of the engine that are always on, such as "prefix_cache".
    * fields: ``{name: request fields}``. Some generated requests get these fields.
    * pipelines: prefill, or an engine that runs alone, may have several pipeline stages.
    * decode_pipelines: decode may have several pipeline stages too.
    * data_parallel, context_parallel: cases may use DP or CP.

    The device:

    * lags: forward passes may run behind the host, as on a GPU. Set it only if the connector reads
      and writes KV through a stand-in alone, because torch's own operations happen at once.
    * needs_cuda: makes ``torch.cuda.is_available`` true for the connector's packages. The KV cache
      stays on the CPU.

    Isolation of cases and processes:

    * paths: absolute folders that it writes to and that its configuration does not name. Each case
      gets its own.
    * private_packages: packages whose state must be copied for each process, besides the
      connector's own package.
    * shared_modules: modules in those packages that all processes share, such as a stand-in for a
      server.
    """

    config: ClassVar[Config] = {}
    proxy: type[Proxy] = Proxy
    libraries: ClassVar[Mapping[str, object]] = {}
    options: Options = {}
    required: tuple[str, ...] = ()
    fields: Mapping[str, Config] = {}
    paths: ClassVar[tuple[str, ...]] = ()
    private_packages: ClassVar[tuple[str, ...]] = ()
    shared_modules: ClassVar[tuple[str, ...]] = ()
    pipelines = False
    decode_pipelines = False
    data_parallel = False
    context_parallel = False
    lags = False
    needs_cuda = False
    lacks = ""

    def __init__(self, given: Config) -> None:
        self.given = given
        self.extra: Config = given[EXTRA]

    def prepare(self) -> None:
        """Import or patch what the connector needs, after its import and before engines start."""

    def accepts(self, topology: Topology, options: frozenset[str]) -> bool:
        """Return whether it supports a deployment. The search leaves the others out."""
        return True

    def configure(self, config: Config, site: Site) -> None:
        """Change one engine's copy of the configuration: its ports, paths, sizes and timeouts."""

    def environment(self, site: Site) -> Mapping[str, str]:
        """Return the environment variables of one engine."""
        return {}

    def leg_timeout_s(self, config: Config, site: Site) -> float:
        """Return how long an engine waits for a late leg. A failure before that is a finding.

        * config: the engine's configuration, after ``configure``.

        The default is the shortest timeout, KV lease or time to live in its
        ``kv_connector_extra_config``, and at most ``site.timeout_s``.
        """
        return min([site.timeout_s, *_timeouts_in(config[EXTRA])])


def _timeouts_in(config: Config) -> Iterator[float]:
    for key, value in config.items():
        if isinstance(value, dict):
            yield from _timeouts_in(value)
        elif type(value) in (int, float) and value > 0 and _TIMEOUT_KEY.search(key):
            yield value / 1000 if key.endswith("_ms") else value


class PlainProxy(Proxy):
    """Sends a request to prefill and then to decode, which meet only in a shared cache."""

    def prefill(self, call: Call) -> Config | None:
        return None


class Cache(Connector):
    """Declares a connector that stores KV and loads it for later requests.

    Its cases repeat prompts, evict them and reset the cache. Unless it is combined with a transfer
    connector, it runs in a single engine.

    * is_shared: an engine can load what another has stored, so cases also use two engines.
    * can_fail: its transfers go through a stand-in that can fail. Otherwise they can only be slow.
    """

    proxy: type[Proxy] = PlainProxy
    is_shared = False
    can_fail = False

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """Return the fewest tokens that an idle cache must load when a new prompt is repeated.

        * tokens: the most that the engine could reuse, in whole blocks of ``block_tokens``.

        The default is 0, which demands no hit, because a correct cache may store lazily or only
        load.
        """
        return 0
