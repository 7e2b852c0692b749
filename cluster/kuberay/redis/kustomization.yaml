# Redis for ../ha-cluster and ../ha-service. It is a step of its own because it must outlive them: KubeRay removes a
# cluster's keys from Redis when that cluster is deleted.
#   kubectl -n lmray create secret generic redis --from-file=password=<(openssl rand -hex 24 | tr -d '\n')
#   kubectl apply -k cluster/kuberay/redis
namespace: lmray
resources: [redis.yaml]
