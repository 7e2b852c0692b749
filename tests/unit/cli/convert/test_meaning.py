"""Commands, paths and keys as people paste them keep their meaning."""

from pathlib import Path

import pytest

from lmray.data.examples import read_examples
from lmray.testing.jobs import write_jsonl
from tests.unit.cli.convert.conftest import TURNS
from tests.unit.cli.convert.test_tools import ALPACA, AXOLOTL, FACTORY

OPTIONS = "--model_name_or_path a/b --do_train True --dataset faq"
TRL = "trl sft --model_name_or_path a/b --dataset_name faq"


@pytest.mark.parametrize(
    ("command", "workers", "is_doubtful"),
    [
        ("CUDA_VISIBLE_DEVICES=0,1,2,3 NNODES=2 llamafactory-cli train lora.yaml", 8, False),
        ("NPROC_PER_NODE=2 NNODES=3 lmf train lora.yaml", 6, False),
        ("NNODES=2 llamafactory-cli train lora.yaml", 2, True),
        ("CUDA_VISIBLE_DEVICES=0,1 NNODES=$N llamafactory-cli train lora.yaml", 2, True),
        ("torchrun --nproc-per-node 4 --nnodes 1:3 src/train.py lora.yaml", 4, True),
        ("CUDA_VISIBLE_DEVICES=0,1 torchrun --nproc_per_node gpu --nnodes 2 ./src/train.py lora.yaml", 4, False),
        (f"deepspeed --num_gpus 8 --hostfile hosts src/train.py {OPTIONS}", 8, True),
        (f"deepspeed --include a:0,1@b:0 --hostfile hosts src/train.py {OPTIONS}", 3, False),
        ("axolotl train lora.yml --launcher torchrun -- --nproc_per_node=4 --nnodes=2", 8, False),
        ('$env:CUDA_VISIBLE_DEVICES="0,1"\r\nllamafactory-cli train `\r\n  .\\lora.yaml', 2, False),
        ("set CUDA_VISIBLE_DEVICES=0,1\nllamafactory-cli.exe train ^\n  lora.yaml", 2, False),
    ],
)
def test_workers_are_nodes_times_gpus(convert, command, workers, is_doubtful):
    Path("lora.yaml").write_text(FACTORY)
    Path("lora.yml").write_text(ALPACA)
    job, text = convert(command + "\n", "train.sh")
    assert (
        job.resources.workers.max == workers
        and ("GPUs in all" in " ".join(text.replace("#", "").split())) == is_doubtful
    )


@pytest.mark.parametrize(
    ("dataset", "sources"),
    [
        ("path: data, data_files: [data/faq.jsonl]", ["data/faq.jsonl"]),
        ("path: data/faq.jsonl, data_files: [other.jsonl]", ["data/faq.jsonl"]),
        ("path: a/b, name: [x, y]", ["hf:a/b:x:train", "hf:a/b:y:train"]),
    ],
)
def test_axolotls_paths_follow_its_own_rule(convert, dataset, sources):
    job, _ = convert(AXOLOTL + f"datasets: [{{{dataset}, type: alpaca}}]\n")
    assert [source.source.removeprefix(f"{Path.cwd()}/") for source in job.data.train] == sources


@pytest.mark.parametrize(("options", "counts"), [("", (6, 2)), ("--dataset_test_split validation", (6, 3))])
def test_a_local_folder_is_read_by_the_tools_split(convert, options, counts):
    Path("faq").mkdir()
    for split, count in (("train", 6), ("validation", 3), ("test", 2), ("unnamed", 1)):
        write_jsonl(Path(f"faq/{split}.jsonl"), [{"messages": TURNS}] * count)
    splits = read_examples(convert(f"{TRL} --eval_strategy steps {options}\n", "sft.sh")[0].data)
    assert (len(splits.train), len(splits.eval)) == counts


@pytest.mark.parametrize("config", [FACTORY + "val_size: 2", ALPACA + "val_set_size: 2"])
def test_a_validation_size_in_rows_is_their_fraction(convert, config):
    job = convert(config)[0]
    assert job.data.eval.by_content
    assert len(read_examples(job.changed({"data.eval.by_content": False}).data).eval) == 2


def test_usual_keys_convert(convert):
    assert "instead of 100" in convert(FACTORY + "val_size: 100")[1]
    chats = "datasets: [{path: data/chats.jsonl, type: chat_template}]\neval_table_max_new_tokens: 9\n"
    job, text = convert(AXOLOTL + chats + "chat_template: tokenizer_default_fallback_chatml")
    assert job.model.chat_template is None and "if the model has no chat template" in text
    assert "shrinks" in convert(FACTORY + "dataset: photos\ntemplate: gemma3")[1]
    command = "trl sft --model_name_or_path a/b --dataset_name data/chats.jsonl --no_gradient_checkpointing\n"
    assert not convert(command, "sft.sh")[0].train.gradient_checkpointing
    assert convert(FACTORY + "model_name_or_path: unsloth/Qwen3-8B-bnb-4bit")[0].model.quantization == "nf4"
