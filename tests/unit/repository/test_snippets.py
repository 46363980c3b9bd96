"""Every Python snippet of the manual is run by a test, and the API reference has every export."""

from __future__ import annotations

import asyncio
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from builders import api_pages
from support import processes
from support.endpoint_stage import LIMIT_S, Stage
from support.snippets import ROOT, snippets
from support.waiting import until

from kvpoll.runtime import RankGroup

HERE = "tests/unit/repository/test_snippets.py"
RUN_BY = {
    ("README.md", "python"): "tests/unit/repository/test_docs.py",
    ("docs/api/runtime.md", "python"): HERE,
    ("docs/architecture.md", "python"): "tests/unit/repository/test_docs.py",
    ("docs/deployment.md", "python"): "tests/support/host_engine.py",
    ("docs/embedding.md", "python"): HERE,
    ("docs/fuzz.md", "py"): "tests/engines/vllm/fuzzing/test_snippet.py",
    ("docs/hooks.md", "python"): "tests/verification/test_hooks.py",
    ("docs/library.md", "python"): "tests/unit/sim/test_library.py",
    ("docs/fuzz-reference.md", "py"): "tests/integration/conformance/test_sglang_snippets.py",
    ("docs/transports.md", "python"): HERE,
    ("docs/traces.md", "python"): "tests/integration/conformance/test_sglang_snippets.py",
    ("docs/verification.md", "python"): "tests/unit/proof/test_prove.py",
}
EXAMPLE = (ROOT / "examples/transformers_serving/handover.py").read_text(encoding="utf-8")


def test_every_page_with_python_has_a_test_that_runs_it() -> None:
    pages = [
        str(page.relative_to(ROOT)) for page in (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"))
    ]
    assert {
        (page, kind) for page in pages for kind in ("python", "py") if snippets(page, kind)
    } == RUN_BY.keys()
    for (page, _), test in RUN_BY.items():
        assert Path(page).name in (ROOT / test).read_text(encoding="utf-8")


@pytest.mark.parametrize("package", ["runtime", "sim", "testing"])
def test_the_reference_lists_every_export(package: str) -> None:
    listed = api_pages.CONTENTS[f"{package}.md"][f"kvpoll.{package}"]
    assert sorted(listed.split()) == sorted(import_module(f"kvpoll.{package}").__all__)


@pytest.mark.parametrize("page", api_pages.CONTENTS)
def test_the_reference_has_the_current_docstrings(page):
    assert (ROOT / "docs/api" / page).read_text(encoding="utf-8") == api_pages.refreshed(page), (
        "run make docs"
    )


def test_the_snippet_of_the_reference_runs() -> None:
    [code] = snippets("docs/api/runtime.md")
    exec(code, names := {})
    assert names["pages"]


@pytest.mark.slow
def test_the_snippet_for_a_transport_passes(tmp_path: Path) -> None:
    [code] = snippets("docs/transports.md")
    (tmp_path / "test_mine.py").write_text(code, encoding="utf-8")
    done = processes.run(processes.python("-m", "pytest", "-q"), cwd=tmp_path, status=None)
    assert done.returncode == 0, done.stdout


class Engine:
    """Stands in for the example's, which ``make example`` runs. A request is its prompt, and has
    two chunks.
    """

    def __init__(self) -> None:
        self.allocated: list[int] = []
        self.freed: list[int] = []
        self.begun: set[int] = set()
        self.last_pass = asyncio.Lock()

    def request(self, prompt: list[int]) -> int:
        return prompt[0]

    async def allocate(self, request: int, new_tokens: int) -> list[int]:
        self.allocated.append(request)
        return [request, request + 10]

    async def compute_chunk(self, request: int) -> tuple[list[int], int | None]:
        if request not in self.begun:
            self.begun.add(request)
            return [request], None
        async with self.last_pass:
            assert request not in self.freed, "the pass writes to pages that were freed"
            return [request + 10], 40

    async def generate(self, request: int, new_tokens: int, first_token: int = 40) -> list[int]:
        return [*range(first_token, first_token + new_tokens)]

    def free(self, request: int) -> None:
        self.freed.append(request)


@pytest.fixture(scope="module")
def tutorial() -> SimpleNamespace:
    """What the snippets define. Those that are parts of the example get its imports."""
    pytest.importorskip("torch")
    names: dict[str, Any] = {"Engine": Engine}
    exec(EXAMPLE.partition("async def")[0].replace("from engine import Engine", ""), names)
    for code in snippets("docs/embedding.md"):
        assert code in EXAMPLE or not code.startswith("async def"), (
            "the tutorial differs from the example"
        )
        exec(code, names)
    return SimpleNamespace(**names)


def test_the_tutorial_serves_fails_and_is_cancelled_and_frees_each_page_once(
    tutorial: SimpleNamespace,
) -> None:
    def decode(room: int):
        return asyncio.create_task(
            tutorial.decode(engines[1], stage.decode, room, stage.address, [room], 3)
        )

    async def serve() -> None:
        assert await asyncio.gather(
            tutorial.prefill(engines[0], stage.prefill, 1, [1]), decode(1)
        ) == [
            None,
            [40, 41, 42],
        ]
        with pytest.raises(tutorial.TransferFailed, match="another prompt"):
            await asyncio.gather(tutorial.prefill(engines[0], stage.prefill, 2, [7]), decode(2))
        # the client leaves while prefill computes its second chunk
        async with engines[0].last_pass:
            computing, waiting = (
                asyncio.create_task(tutorial.prefill(engines[0], stage.prefill, 3, [3])),
                decode(3),
            )
            while 3 not in engines[0].begun:
                await asyncio.sleep(0.002)
            waiting.cancel()
            await stage.prefill.transfers[3, 0].pages_returned()
            await asyncio.to_thread(stage.prefill.status)  # its callbacks have run
        with pytest.raises(tutorial.TransferFailed, match="aborted"):
            await computing
        while len(engines[0].freed) < 3 or len(engines[1].freed) < 3:
            await asyncio.sleep(0.002)

    engines = Engine(), Engine()
    with Stage() as stage:
        asyncio.run(asyncio.wait_for(serve(), LIMIT_S))
        assert [sorted(each.freed) for each in engines] == [
            [1, 3, 7],
            [1, 2, 3],
        ] and not stage.decode.transfers


def test_the_tutorials_step_serves_both_sides(tutorial: SimpleNamespace) -> None:
    seen: list[tuple[Any, ...]] = []
    scheduler = SimpleNamespace(
        allocate=lambda rid: [int(rid)],
        compute=lambda rid: ([int(rid)], 40),
        digest=lambda rid: str(rid).encode(),
        generate=lambda rid, token, on_end: (seen.append((rid, token)), on_end()),
        fail=lambda rid, cause: seen.append((rid, cause)),
        free=lambda rid: seen.append((rid, "free")),
    )
    with Stage() as stage:
        groups = [RankGroup(each, lambda mine: [mine]) for each in (stage.prefill, stage.decode)]
        for room in (1, 2):
            ends = [
                group.add(str(room), end)
                for group, end in zip(groups, stage.admit(room, 0), strict=True)
            ]
        for end in ends:
            end.abort("left")
        until(
            lambda: not any([tutorial.step(group, scheduler) or len(group) for group in groups]),  # noqa: C419
            "the last event",
        )
    assert (
        sorted(seen, key=str)
        == [("1", "free")] * 2 + [("1", 40)] + [("2", "free")] * 2 + [("2", "left")] * 2
    )
