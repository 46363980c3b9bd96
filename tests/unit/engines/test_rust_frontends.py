"""The tables of patches state what is lost behind a Rust frontend, and the warning follows them."""

from pathlib import Path

import pytest

from kvpoll.engines.patching import Covered, Deployment, Gap, Patch, Patches, Process
from kvpoll.engines.sglang import hooks
from kvpoll.engines.vllm import patches, rust_frontend

ROOT = Path(__file__).resolve().parents[3]

TABLES = {"vllm": patches.PATCHES, "sglang": hooks.PATCHES}
OF_THE_FRONTEND = {
    "vllm": (
        "app.",
        "health.",
        "AsyncLLM",
        "AsyncMPClient",
        "InputProcessor",
        "OutputProcessor",
        "KVConnectorProm",
    ),
    "sglang": ("http_server", "openai", "tokenizer_manager", "GenerateReqInput", "data_parallel"),
}
"""Parts of the names of what runs only with the Python frontend."""

BARE_DECODE = Deployment(is_decode=True, options={})


def row(process, behind_rust=None):
    return Patch(("a.target",), "always", "a reason", "a hook", process, behind_rust)


@pytest.mark.parametrize("engine", TABLES)
def test_exactly_the_patches_of_the_frontends_code_are_declared_so(engine):
    for patch in TABLES[engine].rows:
        for target in patch.targets:
            is_of_frontend = any(part in target for part in OF_THE_FRONTEND[engine])
            assert is_of_frontend == (patch.process is Process.FRONTEND), target


@pytest.mark.parametrize(
    "wrong", [row(Process.FRONTEND), row(Process.SCHEDULER, Gap("Lost", "do this"))]
)
def test_a_table_is_refused_unless_its_frontend_patches_alone_state_what_follows(wrong):
    with pytest.raises(ValueError, match="give a patch behind_rust"):
        Patches(wrong)


def test_the_warning_lists_the_gaps_that_apply():
    table = Patches(
        row(Process.FRONTEND, Gap("One is lost", "do this")),
        row(Process.FRONTEND, Covered("The frontend does it.")),
        row(Process.FRONTEND, Gap("Two is lost", "do that", lambda server: not server.is_decode)),
        other_gaps=(Gap("Three is lost", "do more"),),
    )
    assert table.rust_warning(BARE_DECODE) == (
        "kvpoll lacks safeguards behind the Rust frontend: "
        "(1) One is lost; do this. (2) Three is lost; do more."
    )


@pytest.mark.parametrize("engine", TABLES)
def test_each_gap_is_in_the_warning_with_a_remedy_and_in_the_manual(engine):
    warning = TABLES[engine].rust_warning(BARE_DECODE)
    manual = (ROOT / "docs/engines.md").read_text(encoding="utf-8").replace("`", "")
    for gap in TABLES[engine].gaps:
        assert gap.remedy
        assert f"{gap.effect}; {gap.remedy}." in warning
        assert gap.effect in manual


def test_a_vllm_prefill_that_has_followed_the_remedies_gets_no_warning():
    prefill = Deployment(is_decode=False, options={"ready_port": 9000, "metrics_port": 9400})
    assert patches.PATCHES.rust_warning(prefill) == ""


@pytest.mark.parametrize(
    ("rid", "sample", "may_be_first", "may_be_later"),
    [
        ("cmpl-613d3275-b0eafb2a", 0, False, False),
        ("cmpl-61303275-10203040", 0, False, False),
        ("cmpl-dd20f37c-0-3bb1e786", 0, True, False),
        ("1_cmpl-dd20f37c-12-c555a0fe", 1, False, True),
        ("cmpl-without-a-random-part-3", 0, False, True),
        ("cmpl-0e1c7a52-6d1f-4c0b-9d55-123456789012-3bb1e786", 0, False, False),
        ("2_chatcmpl-call-1-b18089ef", 2, False, False),
        ("3_an-id-of-a-grpc-client", 0, False, False),
    ],
)
def test_what_an_id_of_vllm_shows(rid, sample, may_be_first, may_be_later):
    assert rust_frontend.sample_number(rid) == sample
    assert rust_frontend.may_be_first_prompt(rid) == may_be_first
    assert rust_frontend.may_be_later_prompt(rid) == may_be_later
