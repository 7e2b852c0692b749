"""The only layer that imports Ray: a launcher for each kind of job, and the programs' contexts on a cluster."""

from lmray.common.libraries import set_default_variables

# A worker gets here before it imports torch. In a runtime environment, these would override the node's own settings.
set_default_variables()
