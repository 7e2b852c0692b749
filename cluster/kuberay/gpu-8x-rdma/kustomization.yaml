# ../gpu-8x with InfiniBand between pods: kubectl apply -k cluster/kuberay/gpu-8x-rdma
# The nodes need an RDMA device plugin and no limit on locked memory: docs/kubernetes.md, "RDMA".
resources: [../gpu-8x]
patches:
  - target: {kind: RayCluster}
    patch: |-
      - {op: test, path: /spec/workerGroupSpecs/1/groupName, value: gpu}
      # The resource's name is set in your device plugin; `~1` stands for `/`.
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/resources/requests/rdma~1rdma_shared_device_a
        value: "1"
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/resources/limits/rdma~1rdma_shared_device_a
        value: "1"
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/env/-
        value: {name: NCCL_NET, value: IB}  # fail without InfiniBand; NCCL would fall back to TCP silently
