"""Federated learning across organizations: Flower transports the messages of `lmray.federate`'s rounds.

`flwr` conflicts with the versions that lmray is tested with, so it needs its own environment: `pip install
"lmray[federated]"`. Only modules of this package import it.
"""
