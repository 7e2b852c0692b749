"""Ray's fake node provider, for node types that declare their memory as KubeRay's do."""

import os
import secrets
from functools import partial
from unittest.mock import patch

from ray._private import parameter
from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider


class Provider(FakeMultiNodeProvider):
    def _create_node_with_resources_and_labels(self, node_config, tags, count, resources, labels):
        others = {name: amount for name, amount in resources.items() if name != "memory"}  # a node measures its own
        with self.lock:
            # As on another machine: in the head's folder it would replace a submitted driver's working directory.
            apart = partial(parameter.RayParams, runtime_env_dir_name=f"runtime_{secrets.token_hex(4)}")
            path = os.pathsep.join([os.environ["PATH"], os.environ["TEST_NODE_PROGRAMS"]])  # which the head lacks
            with patch.object(parameter, "RayParams", apart), patch.dict(os.environ, PATH=path):
                super()._create_node_with_resources_and_labels(node_config, tags, count, others, labels)
