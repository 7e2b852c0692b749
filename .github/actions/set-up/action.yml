name: Set up
description: Installs Python, uv and micromamba.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
    - run: python -m pip install uv
      shell: bash
    # Without this file, Ray asks the clouds' metadata addresses when it starts.
    - run: echo '{}' > ~/ray_bootstrap_config.yaml
      shell: bash
