name: CI

on:
  push:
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
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/set-up
      - run: .ci/run

  docs:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make docs
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build/site

  slow:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        group: [unit, distributed, train, resume, jobs, pipelines, tune, serve, endpoints, api, updates, load, e2e,
                tutorials, chaos, nodes, federated, cluster, dry-run, vllm, newest-ray, oldest]
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/set-up
      - run: make llama-cpp test-${{ matrix.group }}
