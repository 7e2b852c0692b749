"""The plug-ins that need torch."""

from pydantic import Field

from lmray.plugins import Aggregator, Callback, LowRank, Method, Objective


class Scaled(Method):
    """Cross-entropy times a factor."""

    factor: float = Field(default=1.0, gt=0.0)
    """The factor on the loss."""

    def objective(self):
        return Objective("scaled", self.loss, lambda batch: batch.num_supervised)

    def loss(self, policy, batch):
        return -self.factor * policy.token_logprobs(batch).sum()


class OtherSft(Scaled):
    """Takes a built-in name."""


class Counter(Callback):
    """Logs the steps that it has seen, and what `setup` gave it."""

    _steps: int = 0

    def setup(self, model, ctx):
        self._facts = {"acme.workers": ctx.world_size, "acme.tensors": len([*model.parameters()])}

    def on_step_end(self, state, metrics, control):
        self._steps += 1
        metrics |= {"acme.steps": self._steps, **self._facts}

    def state_dict(self):
        return {"steps": self._steps}

    def load_state_dict(self, state_dict):
        self._steps = state_dict["steps"]


class Mean(Aggregator):
    """The unweighted mean of the factors."""

    def aggregate_layer(self, parts, weights):
        return LowRank(*(sum(factors) / len(parts) for factors in zip(*parts, strict=True)))
