"""The steps of examples/fuzz-against.yml, on a pull request to SGLang: make test-upstream.

The workflow installs the committed kvpoll and torch into a new environment, which takes minutes.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.snippets import ROOT
from tools.upstream.upstream_table import RELEASES

CHECKS = "if ret != 0:\n                            with self.session_lock:"
BUILT = shutil.ignore_patterns("__pycache__", "*.so", "_version.py")
"""A wheel has these, and a checkout does not."""


def pull_request(checkout):
    """Do as actions/checkout, for a change that ignores a failed transfer."""

    def git(*words):
        author = ["-c", "user.name=A", "-c", "user.email=a@example.com", "-c", "gc.auto=0"]
        subprocess.run(["git", *author, *words], cwd=checkout, check=True)

    shutil.copytree(RELEASES / "1.0.2/sglang", checkout / "python/sglang", ignore=BUILT)
    git("init", "-q")
    git("add", ".")
    git("commit", "-qm", "The base")
    file = checkout / "python/sglang/srt/disaggregation/mooncake/conn.py"
    file.write_text(file.read_text().replace(CHECKS, CHECKS.replace("!=", ">")))
    git("commit", "-qam", "The pull request")


def python_folder(version):
    """Do as actions/setup-python. pyenv runs only a version that is selected."""
    command = [f"python{version}", "-c", "import sys; print(sys.executable)"]
    found = subprocess.check_output(command, env=os.environ | {"PYENV_VERSION": version}, text=True)
    return Path(found.strip()).parent


@pytest.mark.engines
def test_the_workflow_fails_a_regression_and_keeps_its_case(tmp_path):
    import yaml

    job = yaml.safe_load((ROOT / "examples/fuzz-against.yml").read_text())["jobs"]["compare"]
    _, setup, install, compare, upload = job["steps"]
    # Otherwise the workflow would change a setting of this machine's kernel.
    subprocess.run(["unshare", "-rn", "true"], check=True)
    pull_request(checkout := tmp_path / "sglang")
    variables = {
        "GIT_URL_OF_KVPOLL": ROOT.as_uri(),
        "TARGET": job["strategy"]["matrix"]["target"][0],
        "BUDGET": "300",  # The first start compiles both trees, and an extension of SGLang.
    }
    assert variables.keys() == job["env"].keys()
    path = f"{python_folder(setup['with']['python-version'])}:{os.environ['PATH']}"
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment = inherited | variables | {"RUNNER_TEMP": str(tmp_path), "PATH": path}

    def status_of(step):
        command = ["bash", "-ec", step["run"]]
        return subprocess.run(command, cwd=checkout, env=environment, timeout=1800).returncode

    assert status_of(install) == 0
    assert status_of(compare) == 1
    assert list((checkout / upload["with"]["path"]).glob("new-S5-*.jsonl"))
