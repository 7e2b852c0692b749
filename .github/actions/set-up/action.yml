name: Set up
description: Installs Python, uv and micromamba.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v2
    - run: python -m pip install uv
      shell: bash
    # Without this file, Ray asks the clouds' metadata addresses when it starts.
    - run: echo '{}' > ~/ray_bootstrap_config.yaml
      shell: bash
    # PyPI's build is for CUDA. The dry run and vLLM's tests need the one for CPUs, and it spares the runner's disk.
    - run: echo UV_TORCH_BACKEND=cpu >> "$GITHUB_ENV"
      shell: bash
    # `make test-cluster` unpacks Prometheus from a package.
    - run: sudo apt-get update -qq
      shell: bash
