"""Secure aggregation: Flower's SecAgg+, with masks that cannot be brute-forced.

Bell et al., "Secure Single-Server Aggregation with (Poly)Logarithmic Overhead", arXiv 2002.02424. Flower derives masks
from 32-bit seeds; here both sides derive them from a ChaCha20 stream of the full key.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.federate.flower.error_codes import SAME_RELEASE, PolicyError
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.types import Context, Message
from lmray.federate.flower.wire import BODY

logger = get_logger(__name__)
CLIENT_MODULE = "client.mod.secure_aggregation.secaggplus_mod"
CONSTANTS_MODULE = "common.secure_aggregation.secaggplus_constants"
SERVER_MODULE = "server.workflow.secure_aggregation"
CLIPPING_RANGE = 4.0
"""Values are clipped to this magnitude, then quantized."""
QUANTIZATION_RANGE = 2**22
MODULUS_RANGE = 2**32
RECONSTRUCTION_THRESHOLD = 0.67
"""Fraction of the sites that must stay to the end for the sum to be unmasked."""
HEAD = "head"


def generate_masks(seed: bytes, num_range: int, shapes: Iterable[tuple[int, ...]]) -> list[np.ndarray]:
    """Replaces Flower's `pseudo_rand_gen`: masks of `shapes` with values below `num_range`, a power of 2 up to 2^32."""
    keystream = Cipher(algorithms.ChaCha20(sha256(seed).digest(), bytes(16)), mode=None).encryptor()
    masks = []
    for shape in shapes:
        words = np.frombuffer(keystream.update(bytes(4 * int(np.prod(shape)))), dtype="<u4")
        masks.append(words.astype(np.int64).reshape(shape) & (num_range - 1))
    return masks


def is_secure_message(message: Message) -> bool:
    """Whether `message` belongs to the SecAgg+ protocol."""
    return message.has_content() and import_flower(CONSTANTS_MODULE).RECORD_KEY_CONFIGS in message.content


def secure_aggregation_mod(
    message: Message, context: Context, call_next: Callable[[Message, Context], Message]
) -> Message:
    """Flower mod at a site: handles the messages of the SecAgg+ protocol and passes on all others. Raises PolicyError
    for a message that would get the site's update without its masks."""
    if is_secure_message(message):
        _check_stage(message.content[import_flower(CONSTANTS_MODULE).RECORD_KEY_CONFIGS])
        protocol = import_flower(CLIENT_MODULE)
        protocol.pseudo_rand_gen = generate_masks
        reply = protocol.secaggplus_mod(message, context, call_next)
    else:
        reply = call_next(message, context)

    # Flower empties the arrays that it has masked. Any that are left were asked for outside its protocol.
    if any(arrays for name, arrays in reply.content.array_records.items() if name != BODY):
        raise _refuse("asks for the update outside the protocol")
    return reply


def _check_stage(configs: Mapping[str, Any]) -> None:
    """Flower's mod takes the protocol's parameters from the server as they come."""
    constants = import_flower(CONSTANTS_MODULE)
    key = constants.Key
    if configs[key.STAGE] == constants.Stage.SETUP:
        if configs[key.THRESHOLD] < 2:
            raise _refuse("asks for the sum of a single site")
        if (configs[key.TARGET_RANGE], configs[key.MOD_RANGE]) != (QUANTIZATION_RANGE, MODULUS_RANGE):
            raise _refuse("asks for values that the masks do not cover")

    if configs[key.STAGE] == constants.Stage.UNMASK:
        active = set(configs[key.ACTIVE_NODE_ID_LIST])
        if active & set(configs[key.DEAD_NODE_ID_LIST]):
            raise _refuse("asks for the shares of both masks of one site")


def _refuse(found: str) -> PolicyError:
    return PolicyError("secure aggregation", f"the server {found}", field="protect.secure_aggregation")


def read_secure_request(message: Message) -> dict[str, Any] | None:
    """The header that `SecureSum` sends to request a site's update; None for any other message."""
    config = message.content.get("fitins.config")
    return None if config is None else json.loads(config[HEAD])


def make_secure_reply(message: Message, tensors: Sequence[np.ndarray], weight: int) -> Message:
    """The reply that carries a site's update, which `secure_aggregation_mod` masks."""
    common = import_flower("common")
    result = common.FitRes(common.Status(common.Code.OK, ""), common.ndarrays_to_parameters(list(tensors)), weight, {})
    content = import_flower("compat.common.recorddict_compat").fitres_to_recorddict(result, keep_input=True)
    return import_flower("app").Message(content, reply_to=message)


class SecureSum:
    """Runs SecAgg+ at the coordinator, acting as Flower's grid, strategy and client manager.

    `exchange`: returns the reply to a message, or raises RemoteError. `heads`: the request header of each node.
    `max_weight`: the largest weight of a site.
    """

    def __init__(self, exchange: Callable[[Any], Any], heads: Mapping[int, Mapping[str, Any]], max_weight: float):
        self._exchange = exchange
        self._heads = heads
        self._max_weight = max_weight
        self._result: tuple[list[int], list[np.ndarray]] | None = None

    def run(self) -> tuple[list[int], list[np.ndarray]]:
        """The participating nodes and their weighted mean. Raises RemoteError if too many drop out, or if one
        ignores the `weight` in its header."""
        app = import_flower("app")
        protocol = import_flower(f"{SERVER_MODULE}.secaggplus_workflow")
        protocol.pseudo_rand_gen = generate_masks
        state = app.RecordDict({"config": app.ConfigRecord({"current_round": 1}), "parameters": app.ArrayRecord()})
        plain = app.Context(run_id=0, node_id=0, node_config={}, state=state, run_config={})
        context = import_flower("server.compat.legacy_context").LegacyContext(plain, strategy=self, client_manager=self)
        workflow = protocol.SecAggPlusWorkflow(
            1.0,
            RECONSTRUCTION_THRESHOLD,
            max_weight=float(self._max_weight),
            clipping_range=CLIPPING_RANGE,
            quantization_range=QUANTIZATION_RANGE,
            modulus_range=MODULUS_RANGE,
        )
        workflow(self, context)
        if self._result is None:
            hint = "they continue in the next round"
            raise RemoteError("secure aggregation", "too many sites dropped out", hint=hint)
        return self._result

    def num_available(self) -> int:
        return len(self._heads)

    def configure_fit(self, server_round: int, parameters: object, client_manager: object) -> list[tuple[Any, Any]]:
        common = import_flower("common")
        empty = common.Parameters([], "numpy.ndarray")
        return [
            (SimpleNamespace(node_id=node), common.FitIns(empty, {HEAD: json.dumps(head)}))
            for node, head in self._heads.items()
        ]

    def send_and_receive(self, messages: Sequence[Message], *, timeout: float | None = None) -> list[Message]:
        def reply(message: Message) -> Message | None:
            try:
                return self._exchange(message)
            except RemoteError as error:
                logger.warning(f"secure aggregation: {error}")
                return None

        with ThreadPoolExecutor(max(1, len(messages))) as pool:
            return [received for received in pool.map(reply, messages) if received is not None]

    def aggregate_fit(
        self, server_round: int, results: Sequence[Any], failures: Sequence[object]
    ) -> tuple[None, dict[str, Any]]:
        for proxy, result in results:
            if result.num_examples != self._heads[proxy.node_id]["weight"]:
                found = "did not give its update the weight that it was sent"
                raise RemoteError(f"node {proxy.node_id}", found, hint=SAME_RELEASE)

        mean = import_flower("common").parameters_to_ndarrays(results[0][1].parameters)
        self._result = [proxy.node_id for proxy, _ in results], mean
        return None, {}
