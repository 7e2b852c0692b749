"""Toy sites that each fit their own matrix instead of a language model; the federation should find the mean."""

from __future__ import annotations

import math
from threading import Event

import torch
from safetensors.torch import load, save

from lmray.components.adapters.lora import Lora
from lmray.federate.messages import TrainResult
from lmray.federate.plan import SiteCapacity
from lmray.federate.setup import FederationSetup
from lmray.models.lora_delta import WEIGHTS, deserialize_deltas, parse_factors, scale_factors
from lmray.models.ops.low_rank_mean import LowRank, truncate_rank

LAYER, OUTPUTS, INPUTS = "model.layers.0.q_proj", 12, 16


class KilledError(BaseException):
    """The coordinator's process is killed; those of the sites are not."""


class Tokenizer:
    def save_pretrained(self, folder):
        (folder / "tokenizer.json").write_text("{}")


class Toy:
    """Implements `lmray.federate.program.Sites`. `tamper` may change a site's reply, or raise. `killed_at`: the call at
    which the coordinator is killed. `apart`: the spread of the sites' targets."""

    def __init__(self, job, tamper=lambda site, request, reply: reply, killed_at=math.inf, apart=0.2):
        torch.manual_seed(0)
        self.job, self.tamper, self.killed_at, self.calls, self.requests = job, tamper, killed_at, 0, []
        shared = torch.randn(OUTPUTS, INPUTS)
        self.targets = {site.name: shared + apart * torch.randn(OUTPUTS, INPUTS) for site in job.sites}
        self.mean = sum(self.targets.values()) / len(self.targets)
        self.adapters, self.released = {}, Event()

    def _called(self):
        self.calls += 1
        if self.calls == self.killed_at:
            raise KilledError

    def train(self, site, request):
        self._called()
        self.requests.append((site.name, request))
        config = self.job.job.changed(dict(request.changes)).adapter.config_json()
        place = f"from-{request.since:04d}/left/{request.ends:08d}"
        if (site.name, place) not in self.adapters:
            if request.own and (site.name, request.own) not in self.adapters:
                return TrainResult()
            global_layer = deserialize_deltas(request.together).get(LAYER)
            model = global_layer.to_dense() if global_layer else torch.zeros(OUTPUTS, INPUTS)
            own = self._product(self.adapters[site.name, request.own], config) if request.own else 0.0
            wanted = own + 0.5 * (self.targets[site.name] - model)
            rank, scale = config["r"], config["lora_alpha"] / config["r"]
            found = truncate_rank(LowRank(wanted, torch.eye(INPUTS)), max_rank=rank)
            name = f"base_model.model.{LAYER}.lora_"
            both = {f"{name}B.weight": found.b_Or / scale, f"{name}A.weight": found.a_rI}
            self.adapters[site.name, place] = save({name: one.contiguous() for name, one in both.items()})
        numbers = {
            "rows": 10,
            "steps": 2,
            "samples": 8,
            "seconds": 1.0,
            "step_seconds": 1.0,
            "cpu_seconds": 1.0,
            "train.loss": 1.0,
        }
        return self.tamper(site.name, request, TrainResult(self.adapters[site.name, place], "base", numbers))

    def _product(self, content, config):
        return scale_factors(parse_factors(load(content), "toy"), config)[LAYER].to_dense()

    def evaluate(self, request, busy):
        self._called()
        found = self._product(request.adapter, request.config) if request.adapter else torch.zeros(OUTPUTS, INPUTS)
        return {"": {"eval.loss": float((found - self.mean).square().mean()), "rows": 10}}

    def stop(self):
        self.released.set()


def make_setup(job, log):
    means = tuple(SiteCapacity(site, 10, 0.1, 0, 1, None, 1000) for site in job.sites)
    return FederationSetup(
        means, {"source": "toy"}, Lora(r=4).config_json(), Tokenizer(), {LAYER: (OUTPUTS, INPUTS)}, "base", log.append
    )


__all__ = ["LAYER", "WEIGHTS", "KilledError", "Toy", "make_setup"]
