# The gateway's metrics, through the Service that clients use. Scraping the pods would count each request once per
# proxy, and would leave no target to be down when the pods are gone.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata:
  name: assistants
spec:
  staticConfigs:
    - targets: [assistants-serve-svc.lmray.svc:8000]
  authorization:
    credentials: {name: metrics-key, key: key}  # a key of the endpoint that may read metrics, without a line break
  relabelings:
    - {action: replace, targetLabel: job, replacement: lmray}
