"""Plays the cases on a row, and compares the answers with a single server's."""

import math
import re
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from importlib import import_module
from itertools import count

from support.release_source import LAST_COMMIT, LAST_VERSION, unpacked
from tools.combinations import results
from tools.combinations.cases import CHAT_TEMPLATE, Client, texts
from tools.combinations.results import BUILT_IN, KVPOLL, LAST_RELEASE, OTHERS, RIGHT
from tools.combinations.servers import CHECKS

import kvpoll
from kvpoll.harness.servers.server import Refused

DEPLOYMENTS = {"vllm": "VLLMDeployment", "sglang": "SGLangDeployment"}
AT_ONCE = 4
FIRST_LIMIT_S, LIMIT_S = 240, 90
"""How long a client waits. The first requests also warm the servers up."""

LOGPROB_ERROR = 0.01


def is_same(got, wanted):
    if isinstance(wanted, list):
        return isinstance(got, list) and len(got) == len(wanted) and all(map(is_same, got, wanted))
    if isinstance(wanted, float) and isinstance(got, float):
        return math.isclose(got, wanted, abs_tol=LOGPROB_ERROR)
    return got == wanted


def ends(answer):
    return text if len(text := repr(answer)) < 250 else f"{text[:50]} ... {text[-200:]}"


def outcome(ask, wanted=None):
    try:
        got = ask()
    except Refused as error:
        return str(error)
    except (LookupError, TypeError, ValueError) as error:
        got = f"a malformed response ({error!r})"
    if is_same(got, wanted):
        return RIGHT
    # without the noise in logprobs
    digest = zlib.crc32(re.sub(r"(\.\d)\d+", r"\1", repr(got)).encode())
    return f"wrong answer {digest:08x}: {ends(got)} instead of {ends(wanted)}"


class Runner:
    """The rows of one engine share a model, and one single server's answers. folder: takes all
    logs.
    """

    def __init__(self, engine, folder):
        name = DEPLOYMENTS[engine]
        self.kind = getattr(import_module(f".{engine}_servers", __package__), name)
        # This is the release that is imported, which need not be the installed one.
        release = import_module(f"{engine}.version").__version__.partition("+")[0]
        self.versions = {"engine": f"{engine} {release}", "version": kvpoll.__version__}
        self.cases, self.folder, self._numbers = (
            [*self.kind.CASES, *self.kind.PROXY_CASES],
            folder,
            count(),
        )

    @cached_property
    def model(self):
        from kvpoll.harness.servers.model import make

        make(self.folder / "model")
        (self.folder / "model" / "chat_template.jinja").write_text(CHAT_TEMPLATE)
        return self.folder / "model"

    @cached_property
    def last_release(self):
        (self.folder / LAST_COMMIT).mkdir()
        return str(unpacked(LAST_COMMIT, self.folder / LAST_COMMIT) / "src")

    @cached_property
    def wanted(self):
        """The answers of a single server without any feature. It must serve every case."""
        with self.kind(None, BUILT_IN, self.model, self.folder / "single") as deployment:
            (single := deployment.start("single")).wait_ready()

            def ask(case):
                client = Client(single.url, case, FIRST_LIMIT_S)
                if case in self.kind.CASES:
                    return self.kind.CASES[case](client)
                return texts(client.complete(**self.kind.PROXY_CASES[case][1]))

            with ThreadPoolExecutor(AT_ONCE) as pool:
                found = dict(zip(self.cases, pool.map(ask, self.cases), strict=True))
        assert all(found.values()) and len(set(found["Streamed completion"][0].split())) > 2, (
            "they prove nothing"
        )
        return found

    def stored(self):
        """Return the stored records of this release, by row name."""
        return results.load().get(self.versions["engine"], {})

    def is_current(self, record):
        return record.items() >= self.versions.items() and set(record[KVPOLL]) == set(self.cases)

    def run(self, row, records, with_others=False):
        """A row's record. The others run only the cases that need a comparison, or
        with_others all.
        """
        wanted = self.wanted
        with self._deploy(row, KVPOLL) as deployment:
            url, (*together, last) = self._open(deployment), self.kind.CASES
            with ThreadPoolExecutor(AT_ONCE) as pool:
                ours = dict(
                    zip(
                        together,
                        pool.map(partial(self._ask, deployment, url), together),
                        strict=True,
                    )
                )
            ours |= {
                case: self._ask(deployment, url, case) for case in (last, *self.kind.PROXY_CASES)
            }
            checks = {name: outcome(partial(check, deployment)) for name, check in CHECKS.items()}
        record = {**self.versions, KVPOLL: ours, "checks": checks}
        unknown = [
            case
            for case in results.missed(ours)
            if results.comparison(record, case, records) is None
        ]
        if cases := [*wanted] if with_others else unknown:
            print(f"  kvpoll has missed: {'; '.join(unknown) or 'nothing new'}", flush=True)
            record |= {other: self._run_other(row, other, cases) for other in OTHERS}
        return record

    def _run_other(self, row, contender, cases):
        """One case at a time. The servers are replaced if one has broken them, so that it does not
        excuse the next.
        """
        found = {}
        while left := [case for case in cases if case not in found]:
            with self._deploy(row, contender) as deployment:
                url = self._open(deployment)
                for case in left:
                    found[case] = self._ask(deployment, url, case)
                    if found[case] != RIGHT and self._ask(deployment, url, "Completion") != RIGHT:
                        break
        return found

    def _deploy(self, row, contender):
        folder = self.folder / str(next(self._numbers))
        print(f"  starting {contender}, with logs in {folder}", flush=True)
        return self.kind(
            row,
            contender,
            self.model,
            folder,
            self.last_release if contender == LAST_RELEASE else "",
        )

    def _open(self, deployment):
        """Raises RuntimeError or Refused if the servers do not start, or cannot serve a plain
        request.
        """
        url = deployment.open()
        expected = LAST_VERSION if deployment.source else kvpoll.__version__
        assert all(
            f"kvpoll {expected}\n" in each.log.read_text() for each in deployment.servers.values()
        )
        Client(url, "warm-up", FIRST_LIMIT_S).complete()
        return url

    def _ask(self, deployment, url, case):
        if (ask := self.kind.CASES.get(case)) is None:
            proxy, fields = self.kind.PROXY_CASES[case]
            ask = partial(proxy, deployment, **fields)
        return outcome(partial(ask, Client(url, case, LIMIT_S)), self.wanted[case])
