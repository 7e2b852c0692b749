name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the history chooses the slow tests
      - uses: ./.github/actions/set-up
      - run: .ci/run

  docs:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build/site

  client-on-macos:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: macos-15
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m venv "$RUNNER_TEMP/client" && echo "$RUNNER_TEMP/client/bin" >> "$GITHUB_PATH"
      - run: pip install ./client --constraint constraints.txt
      - run: lmray doctor && lmray show configs/train/demo.yaml
        working-directory: ${{ runner.temp }}
      - run: python -m tests.architecture.client_steps

  drawn:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/set-up
      - run: make venv
      # Every night has a new seed, and a re-run keeps it. The last lines are the commands that repeat the failed jobs.
      - run: .venv/bin/python -m tests.drawn --seed "$GITHUB_RUN_ID" --jobs 100

  drawn-endpoints:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/set-up
      - run: make venv
      - run: .venv/bin/python -m tests.drawn_endpoints --seed "$GITHUB_RUN_ID" --draws 100

  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        group: [unit, distributed, train, jobs, tune, serve, api, e2e, tutorials, cluster, dry-run, flower, vllm, newest,
                oldest]
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/set-up
      - if: matrix.group == 'cluster'
        uses: actions/checkout@v5
        with:
          repository: ray-project/kuberay
          ref: v1.7.0
          sparse-checkout: ray-operator/config/crd/bases
          path: build/kuberay
      - if: matrix.group == 'cluster'
        run: echo "LMRAY_KUBERAY_CRDS=$PWD/build/kuberay/ray-operator/config/crd/bases" >> "$GITHUB_ENV"
      - if: matrix.group == 'dry-run' || matrix.group == 'tutorials'
        run: echo "ARGS=--full-size" >> "$GITHUB_ENV"
      # As root, or the tests that make network namespaces skip themselves.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make llama-cpp test-${{ matrix.group }}
