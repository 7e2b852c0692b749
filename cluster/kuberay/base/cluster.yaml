# A Ray cluster that grows and shrinks with its jobs. The image is made from ../../Dockerfile; the overlays name it.
# KubeRay adds what is missing here: probes, Ray's ports, the command that starts Ray.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: lmray
spec:
  rayVersion: 2.61.0
  # KubeRay makes a token, keeps it in the Secret `lmray` as `auth_token`, and gives it to every pod. To bring your own,
  # name its Secret: {mode: token, secretName: NAME}.
  authOptions: {mode: token}
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2
    idleTimeoutSeconds: 300
    resources:
      requests: {cpu: 500m, memory: 1Gi}
      limits: {cpu: 500m, memory: 1Gi}
    securityContext: &container
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
  headGroupSpec:
    rayStartParams: {num-cpus: "0", object-store-memory: "1000000000"}  # work goes to the groups below
    template:
      spec:
        securityContext: &user
          runAsNonRoot: true
          runAsUser: 1000
          fsGroup: 1000
          fsGroupChangePolicy: OnRootMismatch
          seccompProfile: {type: RuntimeDefault}
        terminationGracePeriodSeconds: 180
        containers:
          - name: ray
            image: lmray
            securityContext: *container
            # Each key of this Secret becomes a variable: HF_TOKEN for gated models, a bucket's credentials.
            # A pod reads it only when it starts.
            envFrom: &credentials
              - secretRef: {name: credentials, optional: true}
            env: &env
              - {name: LMRAY_STORE, value: /store}
              - {name: HF_HOME, value: /store/huggingface}
              # Shared, so that weights are hashed and data is tokenized once. With a bucket store, use /scratch/cache:
              # the cache then holds each node's own copy of its runs.
              - {name: LMRAY_CACHE, value: /store/cache}
              - {name: TMPDIR, value: /scratch}  # checkpoints are written here first
              - {name: RAY_TMPDIR, value: /tmp}  # KubeRay shares /tmp/ray with the autoscaler; Ray would follow TMPDIR
              - {name: RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO, value: "1"}  # hides GPUs from processes that asked for none
              # Endpoints of a RayService let go of clients that read nothing for a minute.
              - {name: RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH, value: lmray.on_ray.serve.proxy.build_middlewares}
              - {name: LMRAY_SEND_TIMEOUT_S, value: "60"}
              # Endpoints run behind HAProxy, in Ray Serve's high-throughput mode.
              - {name: RAY_SERVE_ENABLE_HA_PROXY, value: "1"}
              # What the driver of an endpoint adds to that, for a RayService, which has none.
              - {name: RAY_SERVE_THROUGHPUT_OPTIMIZED, value: "1"}
              - {name: RAY_SERVE_CONTROLLER_CALLBACK_IMPORT_PATH, value: lmray.on_ray.serve.controller.customize}
              - {name: RAY_SERVE_LOG_TO_STDERR, value: "1"}
              - {name: RAY_SERVE_REQUEST_PATH_LOG_BUFFER_SIZE, value: "1"}
              - {name: RAY_SERVE_REPLICA_GRPC_MAX_MESSAGE_LENGTH, value: "2147483647"}
              - {name: no_grpc_proxy, value: "0.0.0.0/0,::/0"}
              - {name: RAY_SERVE_DIRECT_INGRESS_MIN_DRAINING_PERIOD_S, value: "2"}
              - {name: RAY_SERVE_PORT_QUARANTINE_S, value: "7200"}
              - {name: RAY_SERVE_HAPROXY_METRICS_ENABLED, value: "0"}
            lifecycle:
              # Brings back the endpoints and the jobs of an earlier head, as soon as the Jobs API answers. In the
              # background, since the pod cannot become ready while a hook runs; the output goes to the pod's log.
              postStart:
                exec:
                  command:
                    - bash
                    - -c
                    - >-
                      for try in {1..60}; do
                      lmray jobs resume --lost --address http://127.0.0.1:8265 --store "$LMRAY_STORE" && break;
                      sleep 5; done > /proc/1/fd/1 2>&1 < /dev/null &
            # The driver of every job and endpoint runs here. The queue keeps 4 GiB for Ray and counts 1.5 GiB for
            # each driver, so this admits six: a job on each CPU pod, and two endpoints.
            resources:
              requests: {cpu: "2", memory: 14Gi, ephemeral-storage: 10Gi}
              limits: {cpu: "2", memory: 14Gi}
            volumeMounts: &mounts
              - {name: store, mountPath: /store}
              - {name: scratch, mountPath: /scratch}
              - {name: shm, mountPath: /dev/shm}
              - {name: keys, mountPath: /etc/lmray, readOnly: true}  # no subPath: such a mount is never updated
        volumes: &volumes
          - {name: store, persistentVolumeClaim: {claimName: store}}
          # On the node's disk; `ephemeral-storage` reserves it. No limit: a pod over it is evicted in mid-checkpoint.
          - {name: scratch, emptyDir: {}}
          - {name: shm, emptyDir: {medium: Memory, sizeLimit: 4Gi}}  # counts as memory of the pod
          - {name: keys, secret: {secretName: keys, optional: true}}  # of endpoints
  workerGroupSpecs:
    - groupName: cpu
      labels: {pool: cpu}  # a Ray node label, for `resources.label_selector` and the gateway of ../service
      minReplicas: 1
      maxReplicas: 4
      rayStartParams: {object-store-memory: "1000000000"}
      template:
        spec:
          securityContext: *user
          terminationGracePeriodSeconds: 180  # more than `lifecycle` takes
          containers:
            - name: ray
              image: lmray
              securityContext: *container
              envFrom: *credentials
              env: *env
              lifecycle: &saves
                # Drains the Ray node, then waits up to two minutes for lmray's workers on it: training saves a
                # checkpoint, replicas finish their requests. If the drain fails, the pod still waits.
                preStop:
                  exec:
                    command:
                      - bash
                      - -c
                      - >-
                        ray drain-node --reason DRAIN_NODE_REASON_PREEMPTION --reason-message "the pod ends"
                        --deadline-remaining-seconds 120;
                        workers='RayTrainWorker|ServeReplica|SweepTrial|LmrayTrial|SiteActor|RolloutActor|MapWorker|call_in_workdir';
                        for second in {1..120}; do pgrep -f "^ray::($workers)" || break; sleep 1; done
              resources:
                requests: {cpu: "4", memory: 16Gi, ephemeral-storage: 20Gi}
                limits: {cpu: "4", memory: 16Gi}
              volumeMounts: *mounts
          volumes: *volumes
    - groupName: gpu
      minReplicas: 0
      maxReplicas: 8
      rayStartParams: {object-store-memory: "1000000000"}
      template:
        spec:
          securityContext: *user
          terminationGracePeriodSeconds: 180
          tolerations:
            - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
          containers:
            - name: ray
              image: lmray
              securityContext: *container
              envFrom: *credentials
              env: *env
              lifecycle: *saves
              resources:
                requests: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "1", ephemeral-storage: 40Gi}
                limits: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "1"}
              volumeMounts: *mounts
          volumes: *volumes
