"""SGLang's pools for models that run only on a GPU, beside its Mooncake backend."""
