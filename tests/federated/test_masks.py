"""Flower's SecAgg+ with lmray's masks, on in-process sites that may drop out."""

from __future__ import annotations

import copy

import numpy as np
import pytest

pytest.importorskip("flwr", reason="needs flwr, in a separate environment: `make test-flower` makes one")

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import bytes_to_ndarray
from flwr.supercore.task_identity import TaskIdentity

from lmray.errors import RemoteError
from lmray.federate.flower.masks import (
    CLIPPING_RANGE,
    SecureSum,
    generate_masks,
    make_secure_reply,
    read_secure_request,
    secure_aggregation_mod,
)

ROWS = {11: 30, 12: 10, 13: 20, 14: 40}
HEADS = {node: {"node": node, "weight": rows} for node, rows in ROWS.items()}


@pytest.fixture(autouse=True)
def run(monkeypatch):
    """Sets the task identity that Flower's processes have."""
    for name in ("_run_id", "_task_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1, raising=False)


class Sites:
    """`leaves`: by node, the number of the first message that it does not reply to."""

    def __init__(self, leaves=()):
        rng = np.random.default_rng(0)
        self.updates = {node: [rng.normal(size=(3, 4)), rng.normal(size=(4, 2))] for node in ROWS}
        self.contexts = {node: Context(1, node, {}, RecordDict(), {}) for node in ROWS}
        self.leaves, self.num_messages, self.sent = dict(leaves), dict.fromkeys(ROWS, 0), {}
        self.app = ClientApp()

        @self.app.train(mods=[secure_aggregation_mod])
        def train(message, context):
            node = read_secure_request(message)["node"]
            return make_secure_reply(message, self.updates[node], ROWS[node])

    def answer(self, message):
        node = message.metadata.dst_node_id
        self.num_messages[node] += 1
        if self.num_messages[node] >= self.leaves.get(node, 99):
            raise RemoteError(f"node {node}", "has left")
        reply = self.app(copy.deepcopy(message), self.contexts[node])
        reply.metadata._src_node_id = node
        found = reply.content["secaggplus_configs"]
        if "masked_params" in found:
            self.sent[node] = [bytes_to_ndarray(one) for one in found["masked_params"]][1:]
            assert not any(reply.content.array_records.values()), "only masked values are sent"
        return reply

    def mean(self, nodes):
        total = sum(ROWS[node] for node in nodes)
        return [sum(ROWS[node] * self.updates[node][at] for node in nodes) / total for at in range(2)]


@pytest.mark.parametrize("leaves", [{}, {13: 3}], ids=["all stay", "one leaves after the keys are shared"])
def test_mean_covers_the_sites_that_stay(leaves):
    sites = Sites(leaves)
    survivors, mean = SecureSum(sites.answer, HEADS, max(ROWS.values())).run()
    assert sorted(survivors) == [node for node in ROWS if node not in leaves]
    assert all(np.allclose(one, other, atol=1e-4) for one, other in zip(mean, sites.mean(survivors), strict=True))
    for node, (first, _) in sites.sent.items():
        plain = (
            (np.clip(sites.updates[node][0] * ROWS[node] / 40, -CLIPPING_RANGE, CLIPPING_RANGE) + CLIPPING_RANGE)
            * 2**22
            / (2 * CLIPPING_RANGE)
        )
        assert np.abs(first - plain).min() > 2**10, "a masked upload does not reveal the update"


def test_too_many_dropouts_prevent_unmasking():
    sites = Sites({13: 3, 14: 3})
    with pytest.raises(RemoteError, match="sites dropped out"):
        SecureSum(sites.answer, HEADS, 40).run()


def test_site_that_ignores_its_weight_voids_the_sum():
    """As one of an earlier release does, which would have almost no say."""
    heads = HEADS | {12: {"node": 12, "weight": 2**16}}
    with pytest.raises(RemoteError, match=r"node 12: did not give its update the weight"):
        SecureSum(Sites().answer, heads, 2**16).run()


def test_masks_differ_for_seeds_with_permuted_words():
    """Flower's own generator gives these seeds the same masks."""
    one, other = (generate_masks(seed, 2**32, [(64,)])[0] for seed in (b"aaaabbbb", b"bbbbaaaa"))
    assert (one != other).all() and one.min() >= 0 and one.max() < 2**32
