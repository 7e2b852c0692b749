# Scraping and alerts for the Prometheus Operator: kubectl apply -k cluster/kuberay/monitoring
# kube-prometheus-stack selects these by the label `release`, which is its Helm release's name. ../setup/network.yaml
# admits a Prometheus in the namespace `monitoring`.
namespace: lmray
resources: [pods.yaml, endpoint.yaml, rules.yaml]  # leave out endpoint.yaml if you run no endpoint
patches:
  - target: {group: monitoring.coreos.com}
    patch: |-
      - {op: add, path: /metadata/labels, value: {release: prometheus}}
