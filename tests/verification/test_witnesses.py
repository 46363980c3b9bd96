"""Each decision has an invariant that fails without it, or a stated reason."""

import pytest
from support import processes
from tools.mutation import records
from tools.mutation.switches import Switches
from tools.mutation.table_switches import TableSwitches

from kvpoll.spec.rows import IGNORED


def decisions(*options, limit_s=120):
    """Run the tool in its own process, because it has to import the package itself."""
    command = processes.python("-m", "tools.mutation.decisions", *options)
    return processes.run(command, variables=processes.WITH_SUPPORT, limit_s=limit_s)


@pytest.mark.parametrize("part", records.PARTS)
def test_each_decision_has_a_witness_or_a_reason(part):
    names = set(decisions("--list", "--part", part).stdout.splitlines())
    explained = {name for name, record in records.read(part).items() if record.is_explained}
    assert names
    assert names == explained, "see 'A witness for each decision' in tests/tools/README.md"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("part", records.PARTS)
def test_each_witness_still_fails_without_its_decision(part):
    done = decisions("--replay", "--part", part, limit_s=1200)
    assert "has no witness" not in done.stdout


def test_a_mutant_changes_one_row_and_never_makes_its_fact_illegal():
    switches = Switches()
    tables = TableSwitches(switches)
    numbers = {mutant.name: number for number, mutant in switches.mutants.items()}
    role = tables.roles["resolution"]
    cell = ("Querying", "DpRankAnswered")
    resolve, retry = role.cells[cell]

    def rows_under(name):
        switches.active = numbers[f"resolution DpRankAnswered: {name}"]
        mutated = tables.mutated(role)
        assert [key for key in role.cells if mutated.cells[key] != role.cells[key]] == [cell]
        return [row.end or row for row in mutated.rows(*cell)]

    assert rows_under("Querying -> removed") == [resolve, IGNORED]
    assert rows_under("Querying if answer_is_known -> removed") == [retry]
    unguarded = resolve._replace(guards=())
    assert rows_under("Querying if answer_is_known -> without answer_is_known") == [unguarded]
