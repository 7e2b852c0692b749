# `kubectl drain` and the cluster autoscaler wait for the head: no replica is started or replaced without it.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: assistants-head
spec:
  minAvailable: 1
  selector:
    matchLabels: {lmray-head: assistants, ray.io/node-type: head}
