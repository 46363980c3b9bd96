# For .github/workflows/ of SGLang's repository. docs/fuzz.md has the changes for vLLM, and for a connector of your own.
name: PD under faults

on:
  pull_request:
    paths:
      - python/sglang/srt/disaggregation/**
      - python/sglang/srt/managers/scheduler*.py

jobs:
  compare:
    runs-on: ubuntu-latest
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        target: [mooncake, nixl]
    env:
      GIT_URL_OF_KVPOLL: ${{ vars.GIT_URL_OF_KVPOLL }}  # the git URL of kvpoll, which is on no package index
      TARGET: ${{ matrix.target }}
      BUDGET: 600  # CPU seconds
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 2  # the merge commit, and its first parent: the branch without the pull request
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"  # the newest that SGLang runs on
      - name: Install
        run: |
          git clone --depth 1 "$GIT_URL_OF_KVPOLL" "$RUNNER_TEMP/kvpoll"
          python -m venv "$RUNNER_TEMP/venv"
          # torch's build on PyPI requires its own release of triton.
          grep -v ^triton "$RUNNER_TEMP/kvpoll/tests/engines/sglang/requirements.txt" > "$RUNNER_TEMP/needs.txt"
          "$RUNNER_TEMP/venv/bin/pip" install --quiet --no-compile torch==2.13.0 meteorjson blake3 \
            -r "$RUNNER_TEMP/needs.txt" "$RUNNER_TEMP/kvpoll[sim,testing]"
      - name: Compare
        run: |
          unshare -rn true || sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          git worktree add --detach "$RUNNER_TEMP/old" HEAD^1
          PYTHONPATH="$PWD/python" "$RUNNER_TEMP/venv/bin/kvpoll" fuzz "$TARGET" \
            --against "$RUNNER_TEMP/old" --budget "$BUDGET" --out findings
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: findings-${{ matrix.target }}
          path: findings
