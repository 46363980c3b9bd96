"""vLLM's parser gives the values that ``kvpoll doctor --hosts`` is tested against."""

import pytest
from support.transfer_flags import FORMS
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser


@pytest.mark.parametrize(("words", "config"), FORMS)
def test_vllm_reads_each_form_alike(words, config):
    parsed = EngineArgs.add_cli_args(FlexibleArgumentParser()).parse_args(words).kv_transfer_config
    given = {name: value for name, value in vars(parsed).items() if name != "engine_id"}
    assert given == {name: getattr(type(parsed)(), name) for name in given} | config
