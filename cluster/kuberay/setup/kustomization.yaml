# The namespace, the store's volume and the network policy. Apply once, first: kubectl apply -k cluster/kuberay/setup
# No other overlay includes these. Deleting this one deletes every run, artifact, cluster and endpoint in the namespace.
namespace: lmray
resources: [namespace.yaml, storage.yaml, network.yaml]
