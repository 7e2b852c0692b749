# A cluster whose GPU pods have one NVIDIA L4 each, and scale from zero: kubectl apply -k cluster/kuberay/gpu
# For another GPU, change its name in all three places below.
resources: [../base]
images:
  - {name: lmray, newName: registry.example.com/lmray, newTag: 0.6.0.dev0-cuda}
patches:
  - target: {kind: RayCluster}
    patch: |-
      # Memory for ten drivers: a job on each of the eight GPUs, and two endpoints. Each further one takes 1.5 GiB.
      - op: replace
        path: /spec/headGroupSpec/template/spec/containers/0/resources
        value:
          requests: {cpu: "4", memory: 20Gi, ephemeral-storage: 10Gi}
          limits: {cpu: "4", memory: 20Gi}
      - {op: test, path: /spec/workerGroupSpecs/1/groupName, value: gpu}
      # What the autoscaler knows of a group that has no pod yet. Jobs select by `resources.accelerator_type` and
      # `resources.label_selector`.
      - {op: add, path: /spec/workerGroupSpecs/1/resources, value: {"accelerator_type:L4": "1"}}
      - {op: add, path: /spec/workerGroupSpecs/1/labels, value: {ray.io/accelerator-type: L4}}
      # Keeps the pods on such nodes. NVIDIA's GPU Operator sets this label; GKE has cloud.google.com/gke-accelerator.
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/nodeSelector
        value: {nvidia.com/gpu.product: NVIDIA-L4}
      - op: replace
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/resources
        value:
          requests: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "1", ephemeral-storage: 40Gi}
          limits: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "1"}
