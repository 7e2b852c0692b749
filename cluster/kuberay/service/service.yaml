apiVersion: ray.io/v1
kind: RayService
metadata:
  name: assistants
spec:
  # `args`: a job file, in the image or below /store, and what changes in it. Requests need a key, from the Secret `keys`.
  serveConfigV2: |
    applications:
      - name: assistants
        route_prefix: /
        import_path: lmray.on_ray.application:endpoint
        args:
          job: /opt/lmray/configs/serve/demo.yaml
          http.api_keys_file: /etc/lmray/keys
          resources.cpus_per_worker: 3
          autoscaling.max_replicas: 2
          # Off the head, so that a gateway can outlast it, and off GPU pods, so that they can scale down. A selector
          # under `deployments` would make Ray build the application there too, where it cannot read the node types.
          http.gateways.label_selector: {pool: cpu}
  rayClusterDeletionDelaySeconds: 300  # answers that have begun end on the old cluster
