"""The runner of `make check-release`, on a small repository whose parts only write down that they
ran.
"""

import os
import signal

import pytest
from support import processes
from support.waiting import until
from tools.release import check_release

MAKEFILE = f"""\
check-release:
\t@{processes.python()[0]} {check_release.__file__} $(ARGS)
first gpu:
\t@echo $@ $(ARGS) >>ran
second:
\t@echo $@ >>ran; echo 'its last words'; test ! -e broken && echo new >reports/results/second.json
slow:
\t@echo $@ >>ran; test ! -e stuck || sleep 100
"""

PARTS = """\
required = ["first", "second", "gpu", "slow"]

[parts]
first = "first ARGS='two words'"
second = "second"
gpu = "gpu"
slow = "slow"

[needs]
gpu = "no-such-program"
"""


class Checkout:
    def __init__(self, root):
        self.root = root
        (root / "tests/tools/release").mkdir(parents=True)
        (root / "reports" / "results").mkdir(parents=True)
        (root / check_release.PARTS).write_text(PARTS)
        (root / "Makefile").write_text(MAKEFILE)
        (root / ".gitignore").write_text("ran\nout\nbroken\nstuck\n")
        self.git("init", "-q")
        self.commit()

    def git(self, *words):
        identity = (
            "-c",
            "user.name=test",
            "-c",
            "user.email=test@example.org",
            "-c",
            "commit.gpgsign=false",
        )
        return processes.run(["git", *identity, *words], cwd=self.root).stdout.strip()

    def commit(self):
        self.git("add", "-A")
        self.git("commit", "-qm", "change")
        return self.git("rev-parse", "--short=8", "HEAD")

    def check(self, *arguments, status=0):
        """Run the command, and return what its parts wrote down."""
        (self.root / "ran").write_text("")
        assert check_release.main(self.root, arguments) == status
        return self.ran()

    def ran(self):
        return (self.root / "ran").read_text().splitlines()

    def edit(self, file):
        with (self.root / file).open("a") as text:
            text.write("# a change\n")
        self.commit()

    def results(self):
        return {name: row.result for name, row in check_release.read_rows(self.root).items()}


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_a_failure_is_recorded_does_not_stop_the_other_parts_and_is_all_that_runs_again(
    checkout, capfd
):
    (checkout.root / "broken").touch()
    assert checkout.check(status=1) == ["first two words", "second", "slow"]
    assert checkout.results() == {
        "first": "passed",
        "second": "failed",
        "gpu": "not run",
        "slow": "passed",
    }
    assert "its last words" in (checkout.root / "out/release/second.log").read_text()
    printed = capfd.readouterr().out
    assert "second has failed; see out/release/second.log" in printed
    assert "gpu: not run, because this machine has no no-such-program" in printed

    (checkout.root / "broken").unlink()
    assert checkout.check() == ["second"]
    assert checkout.check("slow", "--again") == ["slow"]


def test_the_tests_that_a_part_skips_are_counted_in_the_table_and_the_summary(checkout, capfd):
    (checkout.root / "test_two.py").write_text(
        "import pytest\n"
        "def test_skips(): pytest.skip('it has lost a race')\n"
        "def test_passes(): pass\n"
    )
    run_pytest = f"{processes.python()[0]} -B -m pytest -p no:cacheprovider -qq -ra test_two.py"
    (checkout.root / "Makefile").write_text(f"first:\n\t@{run_pytest}\nslow:\n\t@true\n")
    checkout.commit()

    checkout.check("first", "slow")

    rows = check_release.read_rows(checkout.root)
    assert rows["first"].skipped == "1"
    assert rows["slow"].skipped == "0"
    assert "Tests that first has skipped: 1;" in capfd.readouterr().out


@pytest.mark.parametrize(
    "tests",
    [
        "def test_skips(): pytest.skip('it needs another machine')\n",
        "def test_skips(): pytest.importorskip('an_absent_package')\ndef test_passes(): pass\n",
    ],
    ids=["all tests", "a missing package"],
)
def test_a_part_fails_if_its_skips_leave_it_unchecked(checkout, tests):
    (checkout.root / "test_some.py").write_text(f"import pytest\n{tests}")
    run_pytest = f"{processes.python()[0]} -B -m pytest -p no:cacheprovider -q -ra test_some.py"
    (checkout.root / "Makefile").write_text(f"first:\n\t@{run_pytest}\n")
    checkout.commit()

    check_release.main(checkout.root, ["first"])

    assert check_release.read_rows(checkout.root)["first"].result == check_release.FAILED


def test_a_new_commit_repeats_the_parts_only_if_it_changes_code(checkout):
    checkout.check()
    (checkout.root / "README.md").write_text("A page.")
    (checkout.root / "tests" / "test_new.py").write_text("assert True")
    checkout.commit()
    assert checkout.check() == []

    (checkout.root / "reports" / "page.py").write_text("print()")
    commit = checkout.commit()
    assert checkout.check("first") == ["first two words"]
    rows = check_release.read_rows(checkout.root)
    assert rows["first"].commit == commit != rows["second"].commit


def test_the_other_parts_take_turns_and_a_failed_one_blocks_until_it_passes(checkout, capfd):
    (checkout.root / check_release.PARTS).write_text(PARTS.replace(', "second", "gpu", "slow"', ""))
    for oldest in ("second", "slow", "second"):
        checkout.edit("code.py")
        assert checkout.check() == ["first two words", oldest]
        assert checkout.check() == []
    assert capfd.readouterr().out.count("needs only CI") == 6

    (checkout.root / "broken").touch()
    checkout.check("second", "--again", status=1)
    checkout.edit("code.py")
    assert checkout.check("--rotate=0", status=1) == ["first two words", "second"]
    assert capfd.readouterr().out.count("A release still needs: second.") == 2
    (checkout.root / "broken").unlink()
    assert checkout.check("--all") == ["second", "slow"]


@pytest.mark.parametrize("files", ['["tables.toml"]', '[".", ":!code.py"]'])
def test_a_narrow_part_runs_again_only_when_its_files_change(checkout, files):
    rule = f'[[narrow]]\nparts = ["slow"]\nfiles = {files}\n'
    (checkout.root / check_release.PARTS).write_text(PARTS + rule)
    checkout.check()
    checkout.edit("code.py")
    assert "slow" not in checkout.check()
    checkout.edit("tables.toml")
    assert "slow" in checkout.check()


def test_a_result_of_a_commit_that_the_clone_lacks_does_not_count(checkout):
    checkout.check()
    table = checkout.root / check_release.TABLE
    table.write_text(
        table.read_text().replace(checkout.git("rev-parse", "--short=8", "HEAD"), "0123abcd", 1)
    )
    assert checkout.check() == ["first two words"]


def test_ctrl_c_keeps_the_finished_parts_and_records_no_failure(checkout):
    (checkout.root / "stuck").touch()
    (checkout.root / "ran").touch()
    with processes.Process(
        ["make", "check-release", "ARGS=second slow"], cwd=checkout.root
    ) as make:
        until(lambda: "slow" in checkout.ran(), make.describe)
        os.killpg(make.pid, signal.SIGINT)
        assert "the same command resumes" in make.finish(status=None).stderr
    assert checkout.results() == {
        "first": "not run",
        "second": "passed",
        "gpu": "not run",
        "slow": "not run",
    }


@pytest.mark.parametrize(
    ("arguments", "file", "text", "problem"),
    [
        (["frist"], "ran", "", "there is no part 'frist'; the nearest is 'first'"),
        (
            [],
            "tests/tools/release/parts.toml",
            PARTS.replace('["first', '["frist'),
            "no part 'frist'",
        ),
        ([], "new.py", "", "uncommitted changes (new.py); commit them"),
        (
            [],
            "reports/results/release.md",
            "| `first` | passed |\n",
            "reports/results/release.md:1: this row is damaged",
        ),
        ([], "tests/tools/release/parts.toml", "oops", "parts.toml: Expected '='"),
        ([], "tests/tools/release/parts.toml", "", "parts.toml lists no part"),
        ([], "tests/tools/release/parts.toml", "[parts]\nfirst = 1", "the part first is no string"),
        (
            [],
            "tests/tools/release/parts.toml",
            "[parts]\nfirst = 'first ARGS=\"a'",
            "has an unclosed quote",
        ),
    ],
)
def test_bad_input_is_refused_before_any_part_runs(checkout, capfd, arguments, file, text, problem):
    (checkout.root / file).write_text(text)
    assert checkout.check(*arguments, status=2) == []
    assert problem in capfd.readouterr().err


def test_a_result_of_another_call_meanwhile_is_kept(checkout):
    nested = PARTS.replace('slow = "slow"', 'slow = "check-release ARGS=first"')
    (checkout.root / check_release.PARTS).write_text(nested)
    checkout.commit()
    checkout.check("slow")
    assert checkout.results()["first"] == checkout.results()["slow"] == "passed"
