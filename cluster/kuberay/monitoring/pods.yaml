# Ray's exporter on every pod: Ray's own metrics, and those of lmray's runs, sweeps and jobs.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ray
spec:
  selector:
    matchLabels: {ray.io/is-ray-node: "yes"}
  podMetricsEndpoints:
    - port: metrics  # 8080; KubeRay adds it
      relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_phase], regex: Running}
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_label_ray_io_cluster], targetLabel: ray_io_cluster}
        - {action: replace, targetLabel: job, replacement: ray}
