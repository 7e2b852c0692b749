# The manual's site, for Zensical. Build it with `make docs`: .ci/build_docs.py first fills `docs_dir` from docs/, and
# puts the other files of the repository below repository/.
site_name: lmray
site_description: LLM fine-tuning, hyperparameter search and serving on Ray
docs_dir: build/pages
site_dir: build/site

# No web fonts and no `repo_url`: both would load from other hosts.
theme:
  font: false
  icon: {logo: lucide/book-open}
  features: [content.code.copy, navigation.footer, navigation.top, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
extra_css: [site.css]

# Only what GitHub renders too; `attr_list` is for the anchors.
markdown_extensions:
  - attr_list
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  invalid_links: true
  invalid_link_anchors: true

# docs/README.md lists the same pages.
nav:
  - Contents: README.md
  - Start:
      - Why lmray: repository/README.md
      - installation.md
      - concepts.md
      - Tutorials:
          - tutorials/cluster.md
          - tutorials/labels.md
          - tutorials/sweep.md
          - tutorials/endpoint.md
      - laptop.md
      - python-guide.md
      - Job files: repository/configs/README.md
      - troubleshooting.md
      - Migrating: migrating.md
  - Train:
      - training.md
      - data.md
      - unseen-rows.md
      - models.md
      - runs.md
      - defaults.md
      - little-data.md
      - synthesis.md
      - alignment.md
      - agents.md
      - distillation.md
      - vision.md
      - decisions.md
      - embeddings.md
      - federation.md
  - Search:
      - sweeps.md
  - Shrink:
      - pruning.md
      - quantization.md
  - Evaluate:
      - evaluation.md
      - groups.md
      - errors.md
      - baselines.md
      - hosted.md
      - generation.md
  - Serve:
      - serving.md
      - calls.md
      - endpoints.md
      - engines.md
      - fine-tuning-api.md
      - console.md
  - Operate:
      - repository/cluster/README.md
      - clusters.md
      - kubernetes.md
      - storage.md
      - artifacts.md
      - pipelines.md
      - cleaning-up.md
      - upgrading.md
      - repository/dashboards/README.md
      - audit.md
  - Extend:
      - extending.md
      - repository/CONTRIBUTING.md
      - The package: repository/lmray/README.md
      - repository/lmray/launcher/README.md
      - Tests: repository/tests/README.md
  - Reference:
      - reference.md
      - cli.md
      - Python: python.md  # with its own title, all of it would match a search for "API"
      - commands.md
      - limits.md
      - benchmarks.md
      - repository/benchmarks/README.md
      - repository/CHANGELOG.md
      - repository/SECURITY.md
