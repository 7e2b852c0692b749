apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: function-calls
  annotations:
    kueue.x-k8s.io/elastic-job: "true"  # Kueue refuses an autoscaled cluster without it; nothing else reads it
spec:
  entrypoint: python -m lmray run /opt/lmray/configs/train/demo.yaml --json  # a path in the image, or below /store
  submissionMode: HTTPMode
  backoffLimit: 2
  metadata: {lmray.managed_by: KubeRay}  # which retries it, so `lmray jobs resume` does not
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
