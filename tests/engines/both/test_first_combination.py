"""The first row of the engine that is installed. Needs ``make test-day``, with whose servers it
shares the imports.
"""

from importlib.util import find_spec

from tools.combinations import results
from tools.combinations.run import Runner
from tools.combinations.table import rows_of


def test_no_case_fails(tmp_path):
    row = rows_of("vllm" if find_spec("vllm") else "sglang")[0]
    runner = Runner(row.engine, tmp_path)
    records = runner.stored()
    record = runner.run(row, records)
    assert results.failures(record, records) == {}
    assert set(results.missed(record[results.KVPOLL])) <= set(
        results.missed(records[row.name][results.KVPOLL])
    )
