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
    [
        ("check", "rules", RULES, RULES.with_name("prometheus-watch-alerts.yml")),
        ("test", "rules", Path(__file__).with_name("alerts_expected.yml")),
        ("test", "rules", Path(__file__).with_name("watch_alerts_expected.yml")),
    ],
)
def test_promtool_accepts_the_rules_and_sees_the_expected_alerts(words):
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "SUCCESS" in done.stdout


def test_the_rules_use_only_metrics_that_engines_export():
    with Stage() as stage:
        samples = snapshot(stage.decode.metrics, "D")
    exported = {f"{name}_total" if kind == "counter" else name for kind, name, *_ in samples}
    used = set(re.findall(r"kvpoll_\w+", RULES.read_text()))
    assert used <= exported


def test_the_rules_name_only_documented_failure_causes():
    manual = (ROOT / "docs" / "troubleshooting.md").read_text()
    patterns = re.findall(r'cause[=!]~"([^"]+)"', RULES.read_text())
    causes = {cause for pattern in patterns for cause in pattern.split("|")}
    undocumented = {cause for cause in causes if f"| `{cause}` |" not in manual}
    assert undocumented == {"ok"}
