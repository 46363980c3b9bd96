# Applies the adapters' startup checks to a folder of recipes, on the newest release of each engine.

.PHONY: check-recipes test-recipes
help-all::
	@echo '  make check-recipes    list the recipes in RECIPES=FOLDER that kvpoll would refuse, by cause'
	@echo '  make test-recipes     test that check on recipes that must pass and must fail'

WITH_NEWEST_VLLM = $(call ON_VLLM,$(VLLM_NEWEST)) VLLM_LOGGING_LEVEL=ERROR $(VLLM)/bin/python
WITH_NEWEST_SGLANG = $(call ON_SGLANG,$(SGLANG_NEWEST)) $(SGLANG)/bin/python

# Status 1 means that there are refusals, so the second engine is still checked. Status 2 is bad input.
# Status 3 means that an engine has no recipe, which fails only if the other has none either.
check-recipes: $(NEWEST_VLLM_UNPACKED) $(NEWEST_SGLANG_UNPACKED)
	@$(WITH_NEWEST_VLLM) -P -m tools.recipes.check_recipes vllm "$$RECIPES"; vllm=$$?; test $$vllm != 2 || exit 2; \
	    $(WITH_NEWEST_SGLANG) -P -m tools.recipes.check_recipes sglang "$$RECIPES"; \
	    case $$vllm,$$? in 0,0 | 0,3 | 3,0) exit 0;; 3,3) exit 3;; *) exit 1;; esac

test-recipes: $(NEWEST_VLLM_UNPACKED) $(NEWEST_SGLANG_UNPACKED)
	@$(WITH_NEWEST_VLLM) -P -m pytest tests/engines/both/test_check_recipes.py $(ARGS)
	@$(WITH_NEWEST_SGLANG) -P -m pytest tests/engines/both/test_check_recipes.py $(ARGS)
