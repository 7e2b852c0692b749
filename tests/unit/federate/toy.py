"""Sites that learn a matrix in place of a language: each its own, of which the federation is to find the mean."""

from __future__ import annotations

import math
from threading import Event

import torch
from safetensors.torch import load, save

from lmray.adapters.lora import Lora
from lmray.federate.messages import Answer
from lmray.federate.plan import Means
from lmray.federate.setup import Setting
from lmray.models.lora_delta import WEIGHTS, factors_of, scaled, unpacked
from lmray.ops.low_rank_mean import LowRank, compressed

LAYER, OUTPUTS, INPUTS = "model.layers.0.q_proj", 12, 16


class KilledError(BaseException):
    """The federation's process has ended; those of the sites have not."""


class Tokenizer:
    def save_pretrained(self, folder):
        (folder / "tokenizer.json").write_text("{}")


class Toy:
    """A `lmray.federate.program.Sites`. `amiss` may change what a site answers, or raise; `killed_at`: the number of
    the call at which the federation is killed. `apart`: how far what sites learn differs."""

    def __init__(self, job, amiss=lambda site, ask, answer: answer, killed_at=math.inf, apart=0.2):
        torch.manual_seed(0)
        self.job, self.amiss, self.killed_at, self.calls, self.asked = job, amiss, killed_at, 0, []
        shared = torch.randn(OUTPUTS, INPUTS)
        self.targets = {site.name: shared + apart * torch.randn(OUTPUTS, INPUTS) for site in job.sites}
        self.mean = sum(self.targets.values()) / len(self.targets)
        self.kept, self.released = {}, Event()

    def _called(self):
        self.calls += 1
        if self.calls == self.killed_at:
            raise KilledError

    def train(self, site, ask):
        self._called()
        self.asked.append((site.name, ask))
        config = self.job.job.changed(dict(ask.changes)).adapter.plain_config()
        place = f"from-{ask.since:04d}/left/{ask.ends:08d}"
        if (site.name, place) not in self.kept:
            if ask.own and (site.name, ask.own) not in self.kept:
                return Answer()
            all_of_it = unpacked(ask.together).get(LAYER)
            model = all_of_it.whole() if all_of_it else torch.zeros(OUTPUTS, INPUTS)
            own = self._product(self.kept[site.name, ask.own], config) if ask.own else 0.0
            wanted = own + 0.5 * (self.targets[site.name] - model)
            rank, scale = config["r"], config["lora_alpha"] / config["r"]
            found = compressed(LowRank(wanted, torch.eye(INPUTS)), max_rank=rank)
            name = f"base_model.model.{LAYER}.lora_"
            both = {f"{name}B.weight": found.b_Or / scale, f"{name}A.weight": found.a_rI}
            self.kept[site.name, place] = save({name: one.contiguous() for name, one in both.items()})
        numbers = {
            "rows": 10,
            "steps": 2,
            "samples": 8,
            "seconds": 1.0,
            "step_seconds": 1.0,
            "cpu_seconds": 1.0,
            "train.loss": 1.0,
        }
        return self.amiss(site.name, ask, Answer(self.kept[site.name, place], "base", numbers))

    def _product(self, content, config):
        return scaled(factors_of(load(content), "toy"), config)[LAYER].whole()

    def measure(self, look, busy):
        self._called()
        found = self._product(look.adapter, look.config) if look.adapter else torch.zeros(OUTPUTS, INPUTS)
        return {"": {"eval.loss": float((found - self.mean).square().mean()), "rows": 10}}

    def stop(self):
        self.released.set()


def setting(job, said):
    means = tuple(Means(site, 10, 0.1, 0, 1, None, 1000) for site in job.sites)
    return Setting(
        means, {"source": "toy"}, Lora(r=4).plain_config(), Tokenizer(), {LAYER: (OUTPUTS, INPUTS)}, "base", said.append
    )


__all__ = ["LAYER", "WEIGHTS", "KilledError", "Toy", "setting"]
