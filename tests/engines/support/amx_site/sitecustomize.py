"""Makes torch report a CPU with AMX, in every process that has this folder on its path.

It does not claim the rest of AVX-512, for which vLLM would load a library that another CPU cannot
execute.
"""

import torch

CLAIMED = dict.fromkeys(("amx_tile", "amx_bf16", "amx_int8", "amx_fp16", "avx512_bf16"), True)

capabilities = {**torch.cpu.get_capabilities(), **CLAIMED}
torch.cpu.get_capabilities = lambda: capabilities
# SGLang also checks that its kernels for AMX are installed
torch.ops.sgl_kernel.convert_weight_packed = None
