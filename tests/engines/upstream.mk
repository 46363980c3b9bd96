# The targets on other projects' code that choose their own engines and releases.

# $(call on,vllm,newest,IN_ENGINE) is the value of a variable for that engine and release.
on = $(foreach ENGINE,$(1),$(foreach RELEASE,$(2),$($(3))))
NEWEST_OF_BOTH := $(call on,vllm sglang,newest,NEEDS)

##@ Try it with real engines
## serve-vllm: serve with two vLLM servers on the CPU through kvpoll, and kill one
## serve-sglang: the same with two SGLang servers
serve-vllm serve-sglang: serve-%: .venv-%/.installed
	@.venv-$*/bin/kvpoll run prefill-killed --engine $*

## watch-vllm: two stock vLLM servers on the CPU give a wrong answer, and the watcher names it
watch-vllm: WITH = nixl
watch-vllm: $$(call on,vllm,newest,NEEDS)
	@$(call on,vllm,newest,IN_ENGINE) -m tools.watch.demo out/watch-vllm

## fuzz-lmcache: fuzz LMCache as examples/own_connector declares it, into out/lmcache (ARGS="--budget 600")
## fuzz-pegaflow: the same for PegaFlow
fuzz-lmcache: DECLARED = LMCache
fuzz-pegaflow: DECLARED = PegaFlow
# Status 1 means that there are findings.
fuzz-lmcache fuzz-pegaflow: fuzz-%: $(VLLM)/%/.unpacked
	@PYTHONHASHSEED=0 PYTHONPATH='$(abspath $(<D))' $(VLLM)/bin/python -P -m kvpoll fuzz examples/own_connector/declared_$*.py:$(DECLARED) \
	    --out out/$* $(or $(ARGS),--budget 180) || test $$? = 1

## check-recipes: list the recipes in RECIPES=FOLDER that kvpoll would refuse, by cause
# Status 1 means that there are refusals, so the second engine is still checked. Status 2 is bad input.
# Status 3 means that an engine has no recipe, which fails only if the other has none either.
CHECK_RECIPES = VLLM_LOGGING_LEVEL=ERROR $(IN_ENGINE) -m tools.recipes.check_recipes $(ENGINE) "$$RECIPES"
check-recipes test-planted test-upstream upstream: ALONE =
check-recipes: $(NEWEST_OF_BOTH)
	@$(call on,vllm,newest,CHECK_RECIPES); vllm=$$?; test $$vllm != 2 || exit 2; $(call on,sglang,newest,CHECK_RECIPES); \
	    case $$vllm,$$? in 0,0 | 0,3 | 3,0) exit 0;; 3,3) exit 3;; *) exit 1;; esac

##@ Check the fuzzer and the log reader against other projects' code
## test-planted: fuzz the transformers example and vLLM's cache connectors, with planted mistakes
test-planted: $(FULL_STAMP) $(TRANSFORMERS)/.unpacked $(call on,vllm,newest,NEEDS)
	@PYTHONPATH='$(abspath $(TRANSFORMERS))' $(RUN) pytest tests/engines/transformers/test_example_search.py $(ARGS)
	@$(call on,vllm,newest,IN_ENGINE) -m pytest -s tests/engines/vllm/planted/test_cache_connectors.py $(ARGS)

## test-upstream: fuzz one race in the SGLang release that had it, and run examples/fuzz-against.yml
test-upstream: $(call on,sglang,0.5.11 0.5.12 1.0.2,NEEDS)
	@$(call on,sglang,installed,IN_ENGINE) -m pytest -m engines tests/system/upstream $(ARGS)

## upstream: the same for five races, into reports/results/upstream.md
upstream: $(call on,sglang,0.5.10rc0 0.5.10 0.5.11 0.5.12 0.5.13,NEEDS)
	@$(call on,sglang,installed,IN_ENGINE) -m tools.upstream.upstream_table $(ARGS)

## recall: fuzz for fixed bugs of both engines, into reports/results/recall.md (hours; ARGS="7 vllm": seed, selection)
recall: $(FULL_STAMP) $(SGLANG)/.installed $(VLLM)/.installed
	@$(TOOL) tools.upstream.recall $(or $(ARGS),1000)

## recall-against: compare both engines with reverted fixes, into reports/results/against.md (an hour; ARGS="vllm fix")
recall-against: $(FULL_STAMP) $(SGLANG)/.installed $(VLLM)/.installed
	@$(TOOL) tools.upstream.against $(ARGS)

## confirm-race: show a race of SGLang that the fuzzer has found, with real threads
confirm-race: $(call on,sglang,1.0.1,NEEDS)
	@$(call on,sglang,1.0.1,IN_ENGINE) -m pytest tests/system/upstream/real_threads.py

## backends: the backend conformance suite on kvpoll, Mooncake and NIXL, into reports/results/backends.md
backends: $(call on,sglang,newest,NEEDS)
	@$(call on,sglang,installed,IN_ENGINE) tests/tools/sglang_backends.py $(ARGS)
	@$(call on,sglang,newest,IN_ENGINE) tests/tools/sglang_backends.py $(ARGS)

## test-mori: compare the stand-in for mori with its released wheel
test-mori: $(FULL_STAMP)
	@$(VENV_PYTHON) -m pip download -qq --disable-pip-version-check --no-deps --only-binary :all: \
	    --python-version 3.12 --platform manylinux_2_39_x86_64 -d $(VENV)/mori amd-mori==1.2.4
	@MORI_WHEELS=$(VENV)/mori $(RUN) pytest tests/system/upstream/mori_source.py

## log-messages: check the log messages that kvpoll list races knows against the sources of both engines
LOGGING := $(call on,sglang,0.5.10 0.5.13 0.5.23 1.0.1 newest,FOLDERS) $(call on,vllm,0.29.0 newest,FOLDERS) $(SGLANG)/cuda-libraries
log-messages: $(FULL_STAMP) $(LOGGING:%=%/.unpacked)
	@$(TOOL) tools.upstream.log_sources $(LOGGING)
