"""The only layer that imports Ray: a launcher for each kind of job, and the programs' contexts on a cluster."""

from lmray.common.libraries import set_default_variables
from lmray.on_ray.connection.own_cluster import pin_own_cluster

# A worker gets here before it imports torch. In a runtime environment, these would override the node's own settings.
set_default_variables()
# Every use of Ray's address passes through this package, also in a user's own program.
pin_own_cluster()
