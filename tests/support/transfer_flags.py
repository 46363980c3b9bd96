"""The forms in which vLLM takes ``--kv-transfer-config``, each with the value that it stands for."""

FLAG = "--kv-transfer-config"
EXTRA = "kv_connector_extra_config"

FORMS = [
    (["--kv_transfer_config", '{"kv_port": 1}'], {"kv_port": 1}),
    ([FLAG, '{"kv_port": 1}', f'{FLAG}={{"kv_role": "kv_both"}}'], {"kv_role": "kv_both"}),
    (
        [FLAG, f'{{"{EXTRA}": {{"a": 80m, "b": [2K, 1.5k], "c": "\\" 8G"}}}}'],
        {EXTRA: {"a": 80_000_000, "b": [2048, 1500], "c": '" 8G'}},
    ),
    (
        [f"{FLAG}.kv_role=kv_both", "--kv_transfer_config.kv_connector", "KvpollConnector"],
        {"kv_role": "kv_both", "kv_connector": "KvpollConnector"},
    ),
    (
        [f"{FLAG}.{EXTRA}.{each}" for each in ("n.a=0.5", "n.b=1K", "host=10.0.0.1", "c=true")],
        {EXTRA: {"n": {"a": 0.5, "b": 1024}, "host": "10.0.0.1", "c": True}},
    ),
    (
        [f"{FLAG}.{EXTRA}", '{"a": ["x"], "b": 1}', f"{FLAG}.{EXTRA}.a+", "y,z"],
        {EXTRA: {"a": ["x", "y", "z"], "b": 1}},
    ),
    ([f"{FLAG}.kv_port", "1", FLAG, '{"kv_role": "kv_both"}'], {"kv_port": 1}),
]
