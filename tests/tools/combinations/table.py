"""The features of a deployment, and rows in which any two of them are on and off in every way that
can be served.
"""

from itertools import combinations, compress, product
from typing import NamedTuple

SIDES = ("prefill", "decode")
FEATURES = {
    "dp": "DP 2",
    "tp": "TP 2",
    "pp": "PP 2",
    "api": "Two API processes",
    "overlap": "Overlap or asynchronous scheduling",
    "prefix": "Prefix cache",
    "hicache": "HiCache, with file storage",
    "offload": "Offloading to host memory",
}
LACKS = {
    ("vllm", "prefill", "hicache"): "Does not apply",
    ("vllm", "decode", "hicache"): "Does not apply",
    ("vllm", "decode", "pp"): "Refused",
    ("sglang", "prefill", "offload"): "Does not apply",
}


class Row(NamedTuple):
    """A deployment. prefill, decode: the names of the features that are on."""

    engine: str
    prefill: str
    decode: str

    def features(self, side):
        return getattr(self, side).split()

    @property
    def name(self):
        return f"{self.engine}:" + "/".join(
            "+".join(self.features(side)) or "plain" for side in SIDES
        )

    @property
    def is_possible(self):
        """SGLang has no overlap in a pipeline, no HiCache without the prefix cache, and no PP on
        decode alone.

        With PP and HiCache, its decode hangs with any backend, which would hide the other pairs of
        that row. vLLM has asynchronous pipelines only on a GPU, so ``make combinations`` gives
        those to the fuzzer.
        """
        prefill, decode = sides = [set(self.features(side)) for side in SIDES]
        has_conflict = any(
            {"pp", "overlap"} <= each or ("hicache" in each and "prefix" not in each)
            for each in sides
        )
        return not (has_conflict or "pp" in decode - prefill or {"pp", "hicache"} <= decode)

    def pairs(self):
        """Each two of its settings. A setting is a side, a feature, and whether that is on."""
        settings = [
            (side, each, each in self.features(side))
            for side in SIDES
            for each in offered(self.engine, side)
        ]
        return set(combinations(settings, 2))


def offered(engine, side):
    return [each for each in FEATURES if (engine, side, each) not in LACKS]


def possible_rows(engine):
    def subsets(names):
        return [
            " ".join(compress(names, chosen))
            for chosen in product((False, True), repeat=len(names))
        ]

    rows = (
        Row(engine, *sides)
        for sides in product(*(subsets(offered(engine, side)) for side in SIDES))
    )
    return [each for each in rows if each.is_possible]


ROWS = [
    Row("vllm", "overlap prefix offload", "dp api overlap prefix"),
    Row("vllm", "dp overlap prefix", "dp tp offload"),
    Row("vllm", "dp tp api overlap", "overlap"),
    Row("vllm", "dp pp offload", "tp overlap prefix offload"),
    Row("vllm", "dp tp prefix", "tp api prefix"),
    Row("vllm", "tp pp api offload", "dp api offload"),
    Row("vllm", "pp api prefix", "tp prefix"),
    Row("sglang", "overlap prefix", "overlap prefix"),
    Row("sglang", "tp overlap", "overlap"),
    Row("sglang", "dp overlap prefix hicache", "dp tp offload"),
    Row("sglang", "overlap", "dp api prefix hicache offload"),
    Row("sglang", "tp api overlap prefix hicache", "tp overlap prefix hicache offload"),
    Row("sglang", "pp api prefix hicache", "dp overlap prefix hicache"),
    Row("sglang", "dp tp prefix hicache", "api overlap prefix hicache"),
    Row("sglang", "tp pp prefix hicache", "dp pp prefix offload"),
    Row("sglang", "dp pp api", "tp pp api"),
]
"""No table is shorter: vLLM's 13 switches need 7 rows, and SGLang's 3 kinds of prefix cache on each
side need 9.

CI runs the first row of each engine. After you add a feature, ``test_combinations_table.py`` lists
the missing pairs.
"""


def rows_of(engine):
    return [each for each in ROWS if each.engine == engine]
