# Whoever can submit a job here can run code here: one namespace for each group of people who trust each other.
apiVersion: v1
kind: Namespace
metadata:
  name: lmray
  labels:
    pod-security.kubernetes.io/enforce: restricted
