"""Takes the outputs for the task `decision` from the pass of the validation loss, which has the same prompts.

Shapes: N examples of a batch, E prompts of the task, C choices.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from lmray.data.batching.batch import PackedDataset
from lmray.evaluate.decisions import LogprobsFn
from lmray.models.kernels.lm_loss import Inputs, Labels, supervised_losses_and_logits
from lmray.train.micro_batches import MicroBatchCollator


class DecisionRecorder:
    """Records one pass of `held_out_loss` over `rows`, whose examples each end with their only supervised token.
    `token_ids` are the codes of the choices."""

    def __init__(self, rows: PackedDataset, token_ids: Sequence[int], collator: MicroBatchCollator):
        self._rows = rows
        self._token_ids = token_ids
        self._collator = collator
        self._logprobs: list[torch.Tensor] = []

    def compute_token_losses(self, model: torch.nn.Module, inputs: Inputs, labels: Labels) -> torch.Tensor:
        """Returns exactly what `supervised_losses` does."""
        losses_N, logits_NC = supervised_losses_and_logits(model, inputs, labels, self._token_ids)
        self._logprobs += logits_NC.float().log_softmax(-1).cpu().unbind()
        return losses_N

    def read_logprobs(
        self,
        compute: LogprobsFn,
        model: torch.nn.Module,
        prompts: Sequence[Sequence[int]],
        token_ids: Sequence[int],
        **options: object,
    ) -> list[list[float]]:
        """What `compute` would return, up to a constant for each prompt, which the task's softmax removes. It runs only
        for the prompts that the loss has not seen, such as those over `data.max_length`. Collective."""
        rank, num_shards = self._collator.shard
        examples = (example for row in self._rows[rank::num_shards] for example in row)
        # Any further outputs are those of the rows that pad this rank's share.
        pairs = zip(examples, self._logprobs, strict=False)
        seen = {tuple(example.input_ids[:-1].tolist()): logprobs_C for example, logprobs_C in pairs}

        sums_EC = torch.zeros(len(prompts), len(token_ids), dtype=torch.float64)
        counts_E = torch.zeros(len(prompts), dtype=torch.float64)  # several ranks may have seen a repeated prompt
        for index, prompt in enumerate(map(tuple, prompts)):
            if prompt in seen:
                sums_EC[index] = seen[prompt]
                counts_E[index] = 1
        all_reduce = self._collator.policy.parallel.all_reduce_tensor
        counts_E = all_reduce(counts_E)
        logprobs_EC = all_reduce(sums_EC) / counts_E[:, None]

        if missing := (counts_E == 0).nonzero().flatten().tolist():
            computed = compute(model, [prompts[index] for index in missing], token_ids, **options)
            logprobs_EC[missing] = torch.tensor(computed, dtype=torch.float64)
        return logprobs_EC.tolist()
