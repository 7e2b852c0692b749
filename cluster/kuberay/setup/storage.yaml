# The store: runs, checkpoints, artifacts, downloaded models and lmray's cache. All pods mount it at /store.
# docs/kubernetes.md, "Storage", has sizes by model, and how to use a bucket instead.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: store
spec:
  accessModes: [ReadWriteMany]  # NFS, CephFS, EFS, Filestore, with file locks enabled
  # storageClassName: the cluster's default, unless you name one
  resources:
    requests:
      storage: 200Gi  # enough for LoRA on 8B models; full fine-tuning needs more
