# The RayCluster that the overlays start from. Apply one of those, after ../setup.
namespace: lmray
resources: [cluster.yaml]
