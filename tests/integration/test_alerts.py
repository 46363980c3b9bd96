"""The Prometheus alert rules fire when they should, and name only metrics and causes that exist."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.endpoint_stage import Stage

from kvpoll.runtime.operations.metrics_export import snapshot

ROOT = Path(__file__).parents[2]
RULES = ROOT / "examples" / "prometheus-alerts.yml"


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="install Prometheus, for its promtool")
@pytest.mark.parametrize(
    "words",
    [("check", "rules", RULES), ("test", "rules", Path(__file__).with_name("alerts_expected.yml"))],
)
def test_promtool_accepts_the_rules_and_sees_the_expected_alerts(words):
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "SUCCESS" in done.stdout, done.stdout + done.stderr


def test_the_rules_use_metrics_that_engines_export_and_documented_causes():
    with Stage() as stage:
        samples = snapshot(stage.decode.metrics, "D")
    exported = {name + "_total" * (kind == "counter") for kind, name, *_ in samples}
    text, manual = RULES.read_text(), (ROOT / "docs" / "troubleshooting.md").read_text()
    assert set(re.findall(r"kvpoll_\w+", text)) <= exported
    causes = {
        cause for each in re.findall(r'cause[=!]~"([^"]+)"', text) for cause in each.split("|")
    }
    assert {cause for cause in causes if f"| `{cause}` |" not in manual} == {"ok"}
