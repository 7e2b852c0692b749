"""`lmray new from`, and what `lmray run` and `lmray check` say about another tool's file."""

import re
from pathlib import Path

import pytest

from lmray.job import load

AXOLOTL = """\
base_model: owner/llama
datasets:
  - {path: owner/rows, type: alpaca, ds_type: json}
adapter: lora
lora_r: 4
lora_model_dir:
learning_rate: 1e-4
micro_batch_size: 2
gradient_accumulation_steps: 3
fsdp_config: {offload_params: true, state_dict_type: FULL_STATE_DICT}
swanlab_api_key: hunter2
relora: false
"""
LMFLOW = "touch ran\npython examples/finetune.py --model_name_or_path $MODEL \\\n"
LMFLOW += "  --dataset_path $(pwd)/data --do_train $MORE\n"
FILES = {
    "axolotl": AXOLOTL + "lora_r: 8\n",
    "LLaMA-Factory": '{"model_name_or_path": "a/b", "stage": "sft"}',
    "TRL": "model_name_or_path:\n  a/b\ndataset_name:\n  c/d\n",
    "LMFlow": LMFLOW,
}


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda text, name="my config.yml": Path(name).write_text(text, encoding="utf-8") and name


def test_the_job_goes_to_stdout_and_names_every_key_but_no_secret(cli, write):
    result = cli("new", "from", write(AXOLOTL), "--workers", "4")
    assert result.code == 0 and "batch      24 = " in result.err
    assert load(write(result.out, "job.yaml")).name == "my-config"
    assert [key for key in re.findall(r"(\w+):", AXOLOTL) if key not in result.out] == []
    assert "hunter2" not in result.out + result.err


def test_unsupported_keys_fail_together_and_become_comments_with_force(cli, write):
    file = write(AXOLOTL + 'relora: true\nlora_droput: "1\\nkind: serve"\nown_api_key: hunter2\n')
    result = cli("new", "from", file)
    assert (result.code, result.out) == (2, "")
    assert all(part in result.err for part in ("config.yml:13", "adapter: lisa", "`lora_dropout`?", "--force"))
    forced = cli("new", "from", file, "--force")
    assert load(write(forced.out, "job.yaml")).kind == "train" and "#   relora: true" in forced.out
    assert "hunter2" not in result.err + forced.out + forced.err


def test_run_and_check_name_the_command_that_converts(cli, write):
    for tool, text in FILES.items():
        for command in ("check", "run"):
            result = cli(command, write(text))
            assert result.code == 2 and tool in result.err and "lmray new from 'my config.yml'" in result.err, tool


def test_unresolved_shell_variables_are_listed_and_nothing_runs(cli, write, monkeypatch):
    monkeypatch.setenv("MODEL", "a/b")
    result = cli("new", "from", write(LMFLOW, "run.sh"), "--force")
    assert result.code == 2 and not Path("ran").exists()
    assert all(part in result.err for part in ("run.sh:2", "MODEL=VALUE", "run.sh:3", "$(pwd)", "$MORE"))


def test_a_command_line_is_converted(cli, write):
    result = cli("new", "from", "python finetune.py --model_name_or_path a/b --dataset_path rows", "--name", "own")
    assert load(write(result.out, "job.yaml")).name == "own" and "rows could not be read" in result.err


def test_bad_input(cli, write):
    for text, options, fact in (
        ("services: {web: {image: a}}", (), "LLaMA-Factory, axolotl, TRL, LMFlow"),
        ("kind: train\nbase_model: a", (), "lmray run"),
        (FILES["TRL"], (), "--method sft"),
        (FILES["TRL"], ("--method", "ppo"), "`ppo`"),
        (AXOLOTL, ("--method", "sft"), "axolotl"),
        (AXOLOTL + "max_steps: many", (), "config.yml:13: max_steps"),
        (AXOLOTL + "lora_r: -1", (), "config.yml:13: adapter.r"),
        (AXOLOTL + "a: [", (), "malformed YAML"),
        ("base_model: a/b", (), "`datasets`"),
        ("model: a/b\ntrain_dataset: c", (), "`converter`"),
        ("python raft_align.py --a 1", (), "method: raft"),
        ("trl sft --a 1\ntrl dpo --a 1", (), "2 training commands"),
    ):
        result = cli("new", "from", write(text), *options)
        assert (result.code, result.out) == (2, "") and fact in result.err, text
