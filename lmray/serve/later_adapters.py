"""The adapters that an endpoint loads only after it has started: the matches of its patterns, its canaries, and the
results of its fine-tuning jobs. The preflight checks them too, since the engine is fixed by then.

The driver imports this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

import json
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, ConfigError
from lmray.job.serve import SingleModelJob
from lmray.serve.fine_tuning_plan import ServedBase, decode_templates
from lmray.serve.gpu_defaults import takes_fine_tuned_models
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.plan import ServePlan
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import Store

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = get_logger(__name__)


def sample_later_adapters(plan: ServePlan, model: PreTrainedModel, store: Store) -> dict[str, Path]:
    """The folders of the current matches and canaries, by `NAME@VERSION`. A pattern may match thousands, so one stands
    for all that have its config."""
    from lmray.models.loading.adapter_folder import read_adapter_folder

    stored = StoredAdapters(store, plan.adapter_requirements)
    folders = {}
    seen = set()
    for artifact in _list_versions(plan, store):
        # No engine loads a broken adapter, so it says nothing about this one. Its requests get the error.
        with suppress(ArtifactError):
            config = _read_config(artifact, store)
            if config not in seen:
                folder = stored.find(artifact.ref).folder
                read_adapter_folder(folder, model)
                folders[artifact.ref] = folder
                seen.add(config)
    return folders


def _list_versions(plan: ServePlan, store: Store) -> list[Artifact]:
    if not any(adapter.is_pattern or adapter.canary for adapter in plan.served):
        return []
    catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, reserved=plan.model_name)
    catalog.refresh()

    named = {adapter.artifact for adapter in plan.served}
    versions = []
    for name in catalog.names:
        if entry := catalog.get_entry(name):
            versions += [entry.canary] if name in named else [entry.current, entry.canary]
    return [version for version in versions if version is not None]


def _read_config(artifact: Artifact, store: Store) -> str:
    """The adapter's config as text that does not depend on the order of its targets, which PEFT writes from a set."""
    try:
        config = json.loads(Artifacts(store).read_file(artifact, "adapter_config.json") or b"")
        if isinstance(config.get("target_modules"), list):
            config["target_modules"].sort()
    except (ValueError, TypeError, AttributeError) as error:
        raise ArtifactError(f"artifact `{artifact.ref}`", f"has an invalid config: {error}") from None
    return json.dumps(config, sort_keys=True)


def list_template_targets(job: SingleModelJob, plan: ServePlan, folder: Path) -> dict[str, list[str]]:
    """By method, the modules that fine-tuning jobs adapt in the model in `folder`. Of the methods with the same
    adapter, only the first is listed. Raises ConfigError for an invalid template."""
    from lmray.models.shape import read_shape

    if job.fine_tuning is None or plan.pooling or not takes_fine_tuned_models(job, plan.model_name):
        return {}
    base = ServedBase(plan.model_name, job, plan.revision, plan.adapter_requirements)
    targets = {}
    seen = []
    for method, template in decode_templates(job.fine_tuning, base).items():
        if template.adapter in seen or template.adapter.name != "lora":  # `plan_fine_tuning` refuses other kinds
            continue
        seen.append(template.adapter)
        adapter = template.adapter.with_parts(template.model.vision.trained_parts)
        try:
            shape = read_shape(folder, partial(adapter.attach, seed=0))
        except (ArtifactError, ConfigError) as error:  # such a job is refused before it trains, on any engine
            logger.warning("`%s` jobs on `%s` will fail:\n%s", method, plan.model_name, error)
        else:
            targets[method] = [*(linear.name for linear in shape.adapted), *shape.adapted_parameters]
    return targets
