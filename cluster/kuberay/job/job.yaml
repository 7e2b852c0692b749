apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: function-calls
spec:
  entrypoint: python -m lmray run /opt/lmray/configs/train/demo.yaml --json  # a path in the image, or below /store
  submissionMode: HTTPMode
  backoffLimit: 2
  metadata: {lmray.managed_by: KubeRay}  # which retries it, so `lmray jobs resume` does not
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
