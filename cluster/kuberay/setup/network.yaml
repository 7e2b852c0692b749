# Pods of Ray let in what is listed here and nothing else. Kubernetes enforces it only with a network plugin that does,
# like Calico or Cilium.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray
spec:
  podSelector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  policyTypes: [Ingress]
  ingress:
    - from:  # the nodes of a cluster talk to each other on many ports, 6379 and 10001 among them
        - podSelector:
            matchLabels: {ray.io/is-ray-node: "yes"}
    - from:  # KubeRay asks for states of jobs, nodes and endpoints
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: kuberay-operator}
      ports:
        - {port: 8265}
        - {port: 52365}
        - {port: 8000}
    - from:  # clients: pods of this namespace with this label submit jobs and ask endpoints
        - podSelector:
            matchLabels: {lmray-client: "yes"}
      ports:
        - {port: 8265}
        - {port: 8000}
    - from:  # Prometheus
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 8080}
        - {port: 8000}
