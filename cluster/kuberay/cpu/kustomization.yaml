# A cluster without GPUs: kubectl apply -k cluster/kuberay/cpu
resources: [../base]
images:
  - {name: lmray, newName: registry.example.com/lmray, newTag: 0.6.0.dev0-cpu}
patches:
  - target: {kind: RayCluster}
    patch: |-
      - {op: test, path: /spec/workerGroupSpecs/1/groupName, value: gpu}
      - {op: remove, path: /spec/workerGroupSpecs/1}
