# ../service with GCS fault tolerance, after ../redis: kubectl apply -k cluster/kuberay/ha-service
# The endpoint keeps answering from its worker pods while KubeRay replaces the head.
namespace: lmray
resources: [../service, budget.yaml]
patches:
  - target: {kind: RayService}
    patch: |-
      - op: add
        path: /spec/rayClusterConfig/gcsFaultToleranceOptions
        value:
          redisAddress: redis:6379
          redisPassword: {valueFrom: {secretKeyRef: {name: redis, key: password}}}
      - {op: add, path: /spec/excludeHeadPodFromServeSvc, value: true}
      # For the budget: KubeRay generates the cluster's name.
      - {op: add, path: /spec/rayClusterConfig/headGroupSpec/template/metadata, value: {labels: {lmray-head: assistants}}}
