"""Artifacts as model sources: full models as registered, and adapters merged into their base model."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.errors import ArtifactError
from lmray.models.exporting.export import export
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.support.kills import Killed, file_operations

IDS = torch.randint(3, 250, (2, 20), generator=torch.Generator().manual_seed(0))


def logits(folder: Path) -> torch.Tensor:
    with torch.no_grad():
        return AutoModelForCausalLM.from_pretrained(folder)(IDS).logits


def base_of(found: ResolvedModel) -> dict[str, str | None]:
    return {"source": found.source, "revision": found.revision, "digest": found.digest}


@pytest.fixture
def artifacts(tiny_model, tmp_path) -> Artifacts:
    """`whole`, a full model, and `calls`, an adapter of the tiny model; both in production."""
    artifacts = Artifacts(open_store())
    base = base_of(find_model(str(tiny_model)))
    artifacts.register("whole", tiny_model_folder(tmp_path / "whole", seed=5), base=base, kind="model")
    artifacts.register("calls", tiny_adapter_folder(tiny_model, tmp_path / "calls", seed=1), base=base)
    for name in ("whole", "calls"):
        artifacts.promote(name, "production")
    return artifacts


def test_full_model_resolves_to_the_registered_files(artifacts, tmp_path):
    found = find_model("artifact:whole@production")
    assert found.digest == find_model(str(tmp_path / "whole")).digest, "equal weights are the same base"
    assert found.parents == (artifacts.find("whole").ref,)
    assert found.source == f"artifact:{found.parents[0]}", "whatever the stage holds later"
    assert find_model(found.source) == found == find_model("artifact:whole")
    torch.testing.assert_close(logits(found.folder), logits(tmp_path / "whole"), atol=0, rtol=0)


def test_adapter_is_merged_once(artifacts, tiny_model, tmp_path, monkeypatch):
    found = find_model("artifact:calls@production")
    attached = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), str(tmp_path / "calls"))
    with torch.no_grad():
        torch.testing.assert_close(logits(found.folder), attached(IDS).logits, atol=1e-4, rtol=1e-4)
    assert (logits(found.folder) - logits(tiny_model)).abs().max() > 0.1, "the adapter must show"
    assert AutoTokenizer.from_pretrained(found.folder).chat_template
    assert found.parents == (artifacts.find("calls").ref,)
    monkeypatch.setattr("lmray.models.loading.merge_to_disk.write_merged", lambda *_, **__: pytest.fail("merged again"))
    assert find_model("artifact:calls") == found


def test_an_earlier_merge_is_not_reused_but_has_the_same_digest(artifacts, tiny_model):
    digest = sha256_json(["merged-1", find_model(str(tiny_model)).digest, artifacts.find("calls").files])
    found = find_model("artifact:calls")
    assert found.digest == digest
    assert found.folder.parent.name != "merged-1"


def test_digest_follows_the_version_in_a_stage(artifacts, tiny_model, tmp_path):
    before = find_model("artifact:calls@production")
    other = tiny_adapter_folder(tiny_model, tmp_path / "other", seed=2)
    artifacts.promote(artifacts.register("calls", other, base=artifacts.find("calls").base).ref, "production")
    after = find_model("artifact:calls@production")
    assert after.digest != before.digest and after.folder != before.folder
    assert find_model(before.source) == before


def test_adapters_merge_on_top_of_each_other(artifacts, tiny_model, tmp_path):
    first = find_model("artifact:calls")
    artifacts.register("more", tiny_adapter_folder(first.folder, tmp_path / "more", seed=3), base=base_of(first))
    second = find_model("artifact:more")
    assert (logits(second.folder) - logits(first.folder)).abs().max() > 0.1
    assert second.parents == (artifacts.find("more").ref,)


def test_killed_merge_leaves_no_partial_model(artifacts, tmp_path):
    find_model("artifact:calls").folder.rename(tmp_path / "first")  # only the first merge creates the cache's folders
    operations = file_operations(tmp_path / "cache" / "models", lambda: find_model("artifact:calls"))
    (folder,) = (tmp_path / "cache" / "models").glob("*/[0-9a-f]*")
    whole = sorted(path.name for path in folder.iterdir())
    for kill in range(3, len(operations) + 1, 4):
        folder.rename(tmp_path / f"before{kill}")
        with pytest.raises(Killed):
            file_operations(tmp_path / "cache" / "models", lambda: find_model("artifact:calls"), kill_at=kill)
        found = find_model("artifact:calls").folder
        assert sorted(path.name for path in found.iterdir()) == whole, operations[kill - 1]
        assert {path.name for path in found.parent.iterdir()} == {found.name, f".{found.name}.lock"}, "nothing is left"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("artifact:cals", "did you mean `calls`"),
        ("artifact:calls@staging", "lmray artifacts promote calls staging"),
        ("artifact:calls@prodction", "did you mean `production`"),
        ("artifact:calls@00000000", "no version or stage `00000000`"),
        ("artifact:", "not a valid reference"),
    ],
)
def test_unknown_artifact_is_rejected(artifacts, source, found):
    with pytest.raises(ArtifactError, match=found):
        find_model(source)


def test_adapter_with_a_changed_base_is_rejected(artifacts, tmp_path):
    base = artifacts.find("calls").base | {"digest": "0" * 64}
    artifacts.register("calls", tmp_path / "calls", base=base)
    with pytest.raises(ArtifactError, match="the base of artifact `calls@"):
        find_model("artifact:calls")


def test_artifact_is_looked_up_in_the_given_storage(artifacts, tmp_path):
    elsewhere = Artifacts(open_store(str(tmp_path / "elsewhere")))
    elsewhere.register("calls", tmp_path / "whole", base=artifacts.find("calls").base, kind="model")
    assert find_model("artifact:calls", storage=str(tmp_path / "elsewhere")).parents == (elsewhere.find("calls").ref,)
    assert find_model("artifact:calls").parents == (artifacts.find("calls").ref,)


def test_full_model_is_exported_unchanged_or_cast(artifacts, tmp_path):
    whole = artifacts.find("whole")
    export(artifacts, whole, tmp_path / "out")
    (tmp_path / "out" / "README.md").unlink()
    assert {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()} == {
        path.name: path.read_bytes() for path in (tmp_path / "whole").iterdir()
    }
    export(artifacts, whole, tmp_path / "half", dtype="bfloat16")
    half = AutoModelForCausalLM.from_pretrained(tmp_path / "half")
    assert half.dtype == torch.bfloat16 and AutoTokenizer.from_pretrained(tmp_path / "half").chat_template
    torch.testing.assert_close(half(IDS).logits.float(), logits(tmp_path / "whole"), atol=0.5, rtol=0.1)
    with pytest.raises(ArtifactError, match="is a full model") as caught:
        export(artifacts, whole, tmp_path / "peft", "peft")
    assert caught.value.allowed == "--format hf or gguf" and not (tmp_path / "peft").exists()
