# A cluster whose GPU pods have a whole node of eight H100s: kubectl apply -k cluster/kuberay/gpu-8x
# GPUs in one pod talk over NVLink, and vLLM can shard a model across them. Pods talk over TCP; see ../gpu-8x-rdma.
resources: [../gpu]
patches:
  - target: {kind: RayCluster}
    patch: |-
      # Memory for 34 drivers: a job on each of the 32 GPUs, and two endpoints. Each further pod takes 12 GiB.
      - op: replace
        path: /spec/headGroupSpec/template/spec/containers/0/resources
        value:
          requests: {cpu: "8", memory: 56Gi, ephemeral-storage: 10Gi}
          limits: {cpu: "8", memory: 56Gi}
      - {op: test, path: /spec/workerGroupSpecs/1/groupName, value: gpu}
      - {op: replace, path: /spec/workerGroupSpecs/1/maxReplicas, value: 4}
      - {op: replace, path: /spec/workerGroupSpecs/1/resources, value: {"accelerator_type:H100": "1"}}
      - op: replace
        path: /spec/workerGroupSpecs/1/labels
        value: {ray.io/accelerator-type: H100, interconnect: nvlink}
      - op: replace
        path: /spec/workerGroupSpecs/1/template/spec/nodeSelector
        value: {nvidia.com/gpu.product: NVIDIA-H100-80GB-HBM3}
      - op: replace
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/resources
        value:
          requests: {cpu: "96", memory: 1000Gi, nvidia.com/gpu: "8", ephemeral-storage: 500Gi}
          limits: {cpu: "96", memory: 1000Gi, nvidia.com/gpu: "8"}
      # NCCL, vLLM's workers and Ray's object store share /dev/shm.
      - {op: test, path: /spec/workerGroupSpecs/1/template/spec/volumes/2/name, value: shm}
      - {op: replace, path: /spec/workerGroupSpecs/1/template/spec/volumes/2/emptyDir/sizeLimit, value: 64Gi}
      - {op: replace, path: /spec/workerGroupSpecs/1/rayStartParams/object-store-memory, value: "16000000000"}
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/env/-
        value: {name: NCCL_SOCKET_IFNAME, value: eth0}  # the pod network
      - op: add
        path: /spec/workerGroupSpecs/1/template/spec/containers/0/env/-
        value: {name: NCCL_DEBUG, value: WARN}  # INFO logs the transport that NCCL chose
