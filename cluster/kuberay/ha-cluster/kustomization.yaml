# A cluster with GCS fault tolerance, after ../redis: kubectl apply -k cluster/kuberay/ha-cluster
# Workers and Serve applications outlast the head. Drivers do not: the new head resumes their jobs.
namespace: lmray
resources: [../gpu, budget.yaml]  # or ../cpu, ../gpu-8x
patches:
  - target: {kind: RayCluster}
    patch: |-
      - op: add
        path: /spec/gcsFaultToleranceOptions
        value:
          redisAddress: redis:6379
          redisPassword: {valueFrom: {secretKeyRef: {name: redis, key: password}}}
