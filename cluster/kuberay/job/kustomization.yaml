# One job on a cluster of its own, which ends with the job: kubectl apply -k cluster/kuberay/job
# If the cluster is lost, KubeRay starts another and the run resumes from its last checkpoint in the store.
namespace: lmray
resources: [../cpu, job.yaml]  # or ../gpu, ../gpu-8x
replacements:  # its cluster is like that of the overlay,
  - source: {kind: RayCluster, name: lmray, fieldPath: spec}
    targets:
      - select: {kind: RayJob}
        fieldPaths: [spec.rayClusterSpec]
        options: {create: true}
patches:  # which itself stays as it is: kustomize leaves out what has this mark
  - target: {kind: RayCluster}
    patch: |-
      - {op: add, path: /metadata/annotations, value: {config.kubernetes.io/local-config: "true"}}
      # The store's lost jobs belong on the long-lived cluster, not on this one.
      - {op: remove, path: /spec/headGroupSpec/template/spec/containers/0/lifecycle}
