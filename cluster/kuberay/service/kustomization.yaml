# An endpoint on a cluster of its own: kubectl apply -k cluster/kuberay/service
# A change of `serveConfigV2` in service.yaml is applied in place: Ray Serve replaces the gateway and all replicas.
# A change of the pods (image, resources) starts a second cluster, and KubeRay moves the traffic once that is ready.
# A change of the Secret `keys` needs neither: the gateway reloads the file.
namespace: lmray
resources: [../cpu, service.yaml]  # or ../gpu, ../gpu-8x
replacements:  # its cluster is like that of the overlay,
  - source: {kind: RayCluster, name: lmray, fieldPath: spec}
    targets:
      - select: {kind: RayService}
        fieldPaths: [spec.rayClusterConfig]
        options: {create: true}
patches:  # which itself stays as it is: kustomize leaves out what has this mark
  - target: {kind: RayCluster}
    patch: |-
      - {op: add, path: /metadata/annotations, value: {config.kubernetes.io/local-config: "true"}}
      # The store's lost jobs belong on the long-lived cluster, not on this one.
      - {op: remove, path: /spec/headGroupSpec/template/spec/containers/0/lifecycle}
