# `kubectl drain` and the cluster autoscaler wait for the head, which runs the drivers. To move it, delete its pod.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lmray-head
spec:
  minAvailable: 1
  selector:
    matchLabels: {ray.io/cluster: lmray, ray.io/node-type: head}
