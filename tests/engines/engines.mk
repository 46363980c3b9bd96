# The targets that take an engine and its release. A list in either argument runs the target for each.
#
#   ENGINE   vllm or sglang; the default is both
#   RELEASE  a number, installed, newest, or others; the default is installed, unless a target sets its own
#   TESTS    the files to run instead of the suite's

# A suite is one call of pytest on its FILES.
SUITES := test-adapter test-pair test-deployments test-release test-startup test-isolation test-load-formats test-plugins \
    test-dynamo test-frontends test-upgrade test-day test-watch test-watch-day test-recipes test-doctor test-alone
OF_AN_ENGINE := $(SUITES) pair-gaps check-newest incidents incidents-rust day combinations sweep watch-sweep fuzz-gate confirm-findings
RELEASES := $(RELEASE:others=$($(ENGINE).others))
FOR_EACH = failed=0; for each in $(2); do $(MAKE) --no-print-directory $@ $(1)=$$each || failed=1; done; exit $$failed

ifneq ($(filter-out vllm sglang,$(ENGINE))$(if $(ENGINE),,none),)
$(error ENGINE is '$(ENGINE)'; give vllm or sglang, or leave it out for both)
else ifneq ($(words $(ENGINE)),1)
$(OF_AN_ENGINE):
	+@$(call FOR_EACH,ENGINE,$(ENGINE))
else ifneq ($(words $(RELEASES)),1)
$(OF_AN_ENGINE):
	+@$(call FOR_EACH,RELEASE,$(RELEASES))
else

OWN := tests/engines/$(ENGINE)
BOTH := tests/engines/both
ADAPTER_FILES = $(patsubst %,$(BOTH)/test_%.py,patched_names configurations extensions) $(OWN)/test_*.py

ifeq ($(ENGINE),vllm)
ADAPTER_FILES += $(OWN)/fuzzing
PAIR_FILES := $(patsubst %,$(OWN)/deployments/test_%.py,releases caches block_sizes first_token)
RELEASE_FILES := $(patsubst %,$(OWN)/%.py,deployments/test_releases test_serving deployments/test_caches test_first_token test_token_settings) \
    -k 'not test_serving.py or ci_newest'
STARTUP_FILES := $(OWN)/deployments/test_releases.py $(OWN)/test_token_settings.py -k 'no_feature_is_off or attention or token_settings'
BUILT_IN := nixl
FUZZED := NixlConnector
FUZZED_OWN := KvpollConnector
# The release in which the fuzzer has made its recorded findings.
FOUND_IN := 0.36.0
# The newest release that kvpoll's last release supports.
WITH_LAST_KVPOLL := 0.36.0
test-watch test-watch-day test-doctor pair-gaps test-day day combinations incidents watch-sweep confirm-findings: WITH = nixl
test-isolation: WITH = nixl mooncake
test-frontends: WITH = dynamo
test-frontends: FILES = $(OWN)/test_rust_frontend.py
else
ADAPTER_FILES += $(OWN)/deployments/test_groups.py
RELEASE_FILES := $(patsubst %,$(OWN)/test_%.py,serving releases workers)
STARTUP_FILES := $(OWN)/deployments/test_newest.py
BUILT_IN := mooncake
FUZZED := mooncake nixl
FUZZED_OWN := kvpoll
FOUND_IN := 1.0.1
WITH_LAST_KVPOLL := 1.0.1
RUST_UPGRADE := tests/engines/frontends/test_sglang.py::test_the_last_release_pairs_with_this_one
# SGLang serves /v1/responses only with this package.
test-watch-day test-day day combinations: WITH = harmony
endif

test-pair test-frontends test-watch test-recipes incidents incidents-rust sweep watch-sweep: RELEASE = newest
test-dynamo: RELEASE = $(firstword $($(ENGINE).others))
test-upgrade: RELEASE = $(WITH_LAST_KVPOLL)
confirm-findings fuzz-gate: RELEASE = $(FOUND_IN)
test-dynamo: WITH = dynamo dynamo-image $(if $(filter vllm,$(ENGINE)),nixl)
test-load-formats: WITH = loaders
test-plugins: WITH = plugins
test-deployments test-doctor test-alone test-frontends test-upgrade test-day test-watch-day day combinations: $(ROUTERS)
test-pair sweep watch-sweep: export PYTHONHASHSEED = 0
test-recipes: export VLLM_LOGGING_LEVEL = ERROR
test-load-formats test-day test-watch-day day combinations: export PYTHONWARNINGS = ignore
# These start neither NIXL nor Mooncake.
test-adapter test-deployments test-release test-startup test-recipes sweep fuzz-gate: ALONE =

$(SUITES): $$(NEEDS)
	@$(IN_ENGINE) -m pytest $(or $(TESTS),$(FILES),$(error $@ needs TESTS=FILES)) $(ARGS)

##@ Test an engine (ENGINE=vllm or sglang selects one, RELEASE=0.35.0 or newest a release, and TESTS files)
## test-adapter: the adapter, with real servers
test-adapter: FILES = $(ADAPTER_FILES)
## test-pair: the part of that which CI runs, on the newest release
test-pair: FILES = -m 'ci and not long' $(ADAPTER_FILES) $(PAIR_FILES)
## test-deployments: further models, parallel layouts and routers
test-deployments: FILES = $(OWN)/deployments
## test-release: what differs between releases (RELEASE=others: each that is supported and not installed)
test-release: FILES = $(BOTH)/test_patched_names.py $(RELEASE_FILES)
## test-isolation: a nearly full pool, a sick and a healthy peer, over each transport
test-isolation: FILES = $(OWN)/test_isolation.py
## test-load-formats: each way to load the weights
test-load-formats: FILES = $(BOTH)/test_load_formats.py
## test-plugins: beside the engine's official plugins
test-plugins: FILES = $(BOTH)/test_known_plugins.py
## test-dynamo: behind Dynamo, with the commands of docs/dynamo.md and the plugins of its image
test-dynamo: FILES = $(BOTH)/test_dynamo.py tests/engines/watch/test_under_dynamo.py
## test-frontends: behind the Rust frontend
test-frontends: FILES += tests/engines/frontends $(RUST_UPGRADE:%=--deselect=%)
## test-upgrade: in a pair with kvpoll's last release, on an engine release that both support
test-upgrade: FILES = $(OWN)/deployments/test_upgrade.py $(RUST_UPGRADE)
## test-day: the short episodes of an ordinary day, beside the built-in connector
test-day: FILES = $(BOTH)/test_day.py $(BOTH)/test_first_combination.py
## test-watch: the watcher, on stock servers
test-watch: FILES = tests/engines/watch/test_on_$(ENGINE).py
## test-watch-day: the same in an ordinary day, whose servers inherit KVPOLL_WATCH from their fork server
test-watch-day: FILES = -s tests/engines/watch/test_day.py
## test-doctor: kvpoll doctor --pair, on healthy and broken pairs
test-doctor: FILES = tests/engines/pair_check/test_on_$(ENGINE).py
## test-recipes: the check of recipes, on some that must pass and some that must fail
test-recipes: FILES = $(BOTH)/test_check_recipes.py
## test-alone: any TESTS, in a network namespace (WITH=nixl adds a library)

## check-newest: whether the newest wheel on the index has every feature, and serves
test-startup: FILES = $(STARTUP_FILES)
WHEELS := .venv-$(ENGINE)/bin/python tests/tools/install/wheels.py
check-newest: $$(NEEDS)
	@release=$$($(WHEELS) newest $(ENGINE)) && echo "+ $(ENGINE) $$release" && folder=.venv-$(ENGINE)/releases/$$release && \
	    $(MAKE_LATER) $$folder/.unpacked && $(COMPLETE) $(MAKE_LATER) test-startup RELEASE=$$release
ifeq ($(ENGINE),sglang)
check-newest: COMPLETE = $(WHEELS) complete sglang $$folder \
    kvpoll.harness.servers.cpu_stubs sglang.srt.entrypoints.http_server sglang.srt.managers.scheduler &&
endif

## incidents-rust: every incident behind the Rust frontend (ARGS names some)
incidents-rust: $$(NEEDS)
	@$(IN_ENGINE) -m tools.incidents --behind-rust $(ENGINE) $(ARGS)

# What vLLM cannot serve on a CPU: an asynchronous pipeline, and offloading with copies that take time.
FUZZED_ROW = $(VLLM)/bin/kvpoll fuzz --no-sweep --seed 0 --cases 60 --out out/fuzzed-row \
    --prefill-flags='--pipeline-parallel-size 2 --async-scheduling' \
    '{"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [{"kv_connector": "KvpollConnector"}, {"kv_connector": "OffloadingConnector"}]}}'
## combinations: every pair of deployment features, into reports/results/combinations.md (resumes; ARGS=--help)
combinations: $$(NEEDS)
	@$(IN_ENGINE) -m tools.combinations $(ENGINE) $(ARGS)
ifeq ($(ENGINE) $(RELEASE)$(ARGS),vllm installed)
	@$(FUZZED_ROW)
endif

## sweep: the fuzzer's whole sweep on kvpoll's connector
sweep: $$(NEEDS)
	@$(IN_ENGINE) -m kvpoll fuzz --sweep --no-coverage --out out/sweep-$(ENGINE) $(or $(ARGS),--jobs 2) $(FUZZED_OWN)

## watch-sweep: the watcher in the sweep of the built-in connectors (resumes; FUZZED=nixl selects)
WATCHED = out/watch-sweep/$(shell git rev-parse --short HEAD)
watch-sweep: $(FULL_STAMP) $$(NEEDS)
	@mkdir -p $(WATCHED)
	@for each in $(FUZZED); do $(IN_ENGINE) -m tools.watch.fuzzed $$each $(WATCHED)/$$each $(ARGS) 2>$(WATCHED)/$$each.log && \
	    $(TOOL) tools.watch.score $(WATCHED)/$$each || exit 1; done

##@ Measure an engine (ENGINE and RELEASE as above)
## incidents: every incident, with kvpoll and the built-in connector (over an hour; ARGS names some)
incidents: $(FULL_STAMP) $$(NEEDS)
	@for each in kvpoll $(BUILT_IN); do $(IN_ENGINE) -m tools.incidents $(ENGINE) $$each reports/results/engines.json $(ARGS) || exit 1; done
	@$(TOOL) builders.engines reports/results

## day: an ordinary day beside the built-in connector (ARGS names episodes)
day: $(FULL_STAMP) $$(NEEDS)
	@$(IN_ENGINE) -m tools.day $(ENGINE) $(ARGS)

## pair-gaps: 50 runs of kvpoll doctor --pair on a healthy pair in bf16 (ARGS="CONNECTOR MODEL_FOLDER")
pair-gaps: $$(NEEDS)
	@$(IN_ENGINE) -m tools.pair_gaps $(ENGINE) $(ARGS)

## confirm-findings: the fuzzer's findings on real servers, beside a single server and kvpoll (ARGS names some)
confirm-findings: $$(NEEDS)
	@$(IN_ENGINE) -m tools.confirm $(ENGINE) reports/results/fuzz/confirmed.json $(ARGS)

## fuzz-gate: what a file of known findings hides, and what it reports again (SWEEP='--cases 300' shortens it)
GATED := $(firstword $(FUZZED))
GATE = -m kvpoll fuzz $(GATED) --sweep $(SWEEP) --out out/gate --known out/known-$(GATED).json
fuzz-gate: $$(NEEDS)
	@mkdir -p out && rm -f out/known-$(GATED).json
	@PYTHONHASHSEED=0 $(IN_ENGINE) $(GATE) --update-known
	@PYTHONHASHSEED=1 $(IN_ENGINE) $(GATE) --jobs 2
	@PYTHONHASHSEED=0 $(IN_ENGINE) -m tools.upstream.gate $(GATED) out/known-$(GATED).json $(ARGS)

endif
