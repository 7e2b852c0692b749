"""Counts how many of the other tools' own example configs `lmray new from` converts, and why the rest fails.

    lmray bench convert --llama-factory FOLDER --axolotl FOLDER --trl FOLDER --lmflow FOLDER

Each FOLDER is a checkout of that tool's repository. An example counts if it trains a text or image model by SFT,
pre-training, DPO, KTO, reward modeling or GRPO. It passes if it converts without `--force` and its job file decodes. No
model or dataset is downloaded.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from lmray.cli.convert.program import convert_file
from lmray.errors import ConfigError
from lmray.job import load


def read(path: Path) -> str:
    return re.sub(r"(?m)(^|\s)#.*", "", path.read_text(encoding="utf-8"))


def list_llama_factory(root: Path, _: Path) -> Iterator[Path]:
    """Training configs and scripts, those of the v1 trainer included; not prediction, inference or export."""
    for path in sorted((root / "examples").rglob("*")):
        if path.suffix in (".yaml", ".sh") and re.search(r"do_train: true|--do_train|(?m:^train_dataset:)", read(path)):
            yield path


def list_axolotl(root: Path, _: Path) -> Iterator[Path]:
    """Not EBFT, GDPO, ORPO, process rewards, diffusion, audio or speech."""
    other = (
        r"(?m)^(rl: (ebft|gdpo|orpo)|process_reward_model|diffusion:)|text-audio|(?i:base_model: \S*(orpheus|voxtral))"
    )
    for path in sorted((root / "examples").rglob("*.y*ml")):
        if "base_model:" in (text := read(path)) and not re.search(other, text):
            yield path


def list_trl(root: Path, scratch: Path) -> Iterator[Path]:
    """Its one example file, and the configs in its page on the command line; not RLOO."""
    yield from sorted((root / "examples" / "cli_configs").glob("*.yaml"))
    page = (root / "docs" / "source" / "clis.md").read_text(encoding="utf-8")
    for number, (text, name) in enumerate(re.findall(r"(?s)```yaml\n(# (\w+\.yaml).*?)```", page)):
        if not name.startswith("rloo"):
            (path := scratch / f"{number}_{name}").write_text(text, encoding="utf-8")
            yield path


def list_lmflow(root: Path, _: Path) -> Iterator[Path]:
    """Scripts, archived ones included, that start its fine-tuning, reward modeling or DPO."""
    for path in sorted(root.rglob("*.sh")):
        if re.search(r"examples/\w*(finetune|reward_modeling|dpo)\w*\.py", read(path)):
            yield path


TOOLS = {"llama_factory": list_llama_factory, "axolotl": list_axolotl, "trl": list_trl, "lmflow": list_lmflow}


def count(paths: list[Path], scratch: Path) -> None:
    failures = defaultdict[str, list[str]](list)
    differences = Counter[str]()
    for path in paths:
        try:
            scaffold = convert_file(str(path))
            (scratch / "job.yaml").write_text(scaffold.text, encoding="utf-8")
            load(scratch / "job.yaml")
            differences.update(line[11:80] for line in scaffold.findings if line.startswith("differs"))
        except ConfigError as error:
            keys = [re.match(r"`([^:`]+).* is unsupported", problem.found) for problem in error.problems]
            reason = ", ".join(key[1] for key in keys if key) or error.found
            failures[reason].append(f"{path.parent.name}/{path.name}")
    passed = len(paths) - sum(map(len, failures.values()))
    print(f"{passed} of {len(paths)} ({passed / len(paths):.0%})")
    for reason, names in sorted(failures.items(), key=lambda item: -len(item[1])):
        print(f"  fails   {len(names):3}  {reason}  ({names[0]})")
    for difference, number in differences.most_common():
        print(f"  differs {number:3}  {difference}")


def main() -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option in ("--llama-factory", "--axolotl", "--trl", "--lmflow"):
        parser.add_argument(option, type=Path, metavar="FOLDER")
    roots = {tool: root for tool, root in vars(parser.parse_args()).items() if root}
    with tempfile.TemporaryDirectory() as scratch:
        for tool, root in roots.items():
            print(f"{tool}: ", end="")
            count(list(TOOLS[tool](root, Path(scratch))), Path(scratch))


if __name__ == "__main__":
    main()
