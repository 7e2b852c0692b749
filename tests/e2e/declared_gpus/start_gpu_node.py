"""`python -m start_gpu_node GCS_ADDRESS NAME` runs a node that declares 8 H100s and 96 cores, until it is killed.

`ray start` would not join a cluster on loopback, and would unpack working directories over those of the head.
"""

import signal
import sys

from ray._private.node import Node
from ray._private.parameter import RayParams

address, name = sys.argv[1:]
parameters = RayParams(
    gcs_address=address,
    node_ip_address="127.0.0.1",
    num_cpus=96,
    num_gpus=8,
    memory=1000 * 2**30,
    object_store_memory=100 * 2**20,
    resources={"accelerator_type:H100": 1},
    labels={"name": name},
    runtime_env_dir_name=f"runtime_{name}",
    dashboard_agent_listen_port=0,
    min_worker_port=0,
    max_worker_port=0,
    include_log_monitor=False,
)
node = Node(parameters, head=False)
signal.pause()
