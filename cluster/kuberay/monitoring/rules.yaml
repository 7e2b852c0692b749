# Below `spec:` is a copy of dashboards/alerts.yaml, which kustomize cannot include. Edit that file, then:
#   sed -i -e '/^spec:/{e echo spec:; sed "s/^/  /" dashboards/alerts.yaml' -e 'Q}' cluster/kuberay/monitoring/rules.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: lmray
spec:
  # Alerts on endpoints, runs and jobs, as Prometheus reads rules: `rule_files: [alerts.yaml]`.
  # They expect the scrape jobs `ray` (Ray's exporters) and `lmray` (endpoints).
  groups:
    - name: lmray-serve
      rules:
        - alert: LmrayEndpointDown
          expr: up{job="lmray"} == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "Endpoint {{ $labels.instance }} is unreachable, or rejects Prometheus' key"
        - alert: LmrayNoReplicas
          # Without requests, no replica is normal: the endpoint may have scaled to zero.
          expr: >-
            max by (instance) (lmray_serve_replicas) == 0
            and on (instance) (sum by (instance) (lmray_serve_running_requests) > 0
            or sum by (instance) (increase(lmray_serve_requests_total{status=~"5.."}[5m])) > 0)
          for: 10m
          labels: {severity: critical}
          annotations:
            summary: "Endpoint {{ $labels.instance }} has had requests but no replica for ten minutes"
        - alert: LmrayErrors
          expr: >-
            sum by (model) (rate(lmray_serve_requests_total{status=~"5.."}[5m]))
            / sum by (model) (rate(lmray_serve_requests_total[5m])) > 0.02
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.model }}: {{ $value | humanizePercentage }} of the requests fail"
        - alert: LmraySlowFirstToken
          expr: >-
            histogram_quantile(0.9, sum by (le, model) (rate(lmray_serve_time_to_first_token_seconds_bucket[10m]))) > 5
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.model }}: one request in ten waits {{ $value | humanizeDuration }} for its first token"
        - alert: LmrayEngineEnded
          # A replica exits within seconds of its engine, so Ray Serve's counter is the only trace. Its series begins at
          # 1, which increase() would miss.
          expr: >-
            sum by (application) (
            ray_serve_health_check_failures_total{deployment="engine"}
            unless ray_serve_health_check_failures_total{deployment="engine"} offset 10m
            or increase(ray_serve_health_check_failures_total{deployment="engine"}[10m])) > 0
          labels: {severity: warning}
          annotations:
            summary: "An engine replica of {{ $labels.application }} failed in the last ten minutes; its log says why"
        - alert: LmrayBlocksRunOut
          expr: rate(lmray_serve_preemptions_total[10m]) > 0.1
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "Replica {{ $labels.replica }} preempts requests: its KV cache is too small"
        - alert: LmrayAdapterCannotBeLoaded
          expr: sum(increase(lmray_serve_adapter_cache_failures_total[15m])) > 0
          labels: {severity: warning}
          annotations:
            summary: "An adapter cannot be loaded; the replica's log says which and why"
        - alert: LmrayDrift
          expr: lmray_serve_drift_alert > 0
          labels: {severity: warning}
          annotations:
            summary: "Completions of {{ $labels.model }}@{{ $labels.version }} have drifted"
        - alert: LmrayGotWorse
          expr: lmray_serve_evaluation_worse > 0
          labels: {severity: warning}
          annotations:
            summary: "Evaluation {{ $labels.evaluation }}: {{ $labels.model }}@{{ $labels.version }} got worse"
        - alert: LmrayNotEvaluated
          expr: lmray_serve_evaluation_due > 0
          for: 6h
          labels: {severity: warning}
          annotations:
            summary: "Evaluation {{ $labels.evaluation }} of {{ $labels.model }}@{{ $labels.version }} is overdue"
    - name: lmray-cluster
      rules:
        - alert: LmrayRayDown
          expr: absent(up{job="ray"} == 1)
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "No Ray node is reachable"
        - alert: LmrayRayNodeDown
          expr: up{job="ray"} == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Ray node {{ $labels.instance }} is unreachable"
        - alert: LmrayWaitingForNodes
          # Ray's head exports this, so it needs no running driver, as LmrayJobWaits does.
          expr: sum by (instance) (ray_placement_groups{State=~"PENDING|RESCHEDULING"}) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "Placement groups on {{ $labels.instance }} have waited for 15 minutes; `ray status` lists the demand"
        - alert: LmrayRunStandsStill
          expr: >-
            changes(max by (run) (ray_lmray_train_step)[30m:1m]) == 0
            and on (run) max by (run) (ray_lmray_train_step offset 30m)
            and on (run) max by (run) (ray_lmray_train_step)
          labels: {severity: warning}
          annotations:
            summary: "Run {{ $labels.run }} has made no step for half an hour"
        - alert: LmrayLossNotFinite
          expr: >-
            max by (run) (ray_lmray_train_loss) != max by (run) (ray_lmray_train_loss)
            or max by (run) (ray_lmray_train_loss) == Inf
          labels: {severity: critical}
          annotations:
            summary: "The loss of run {{ $labels.run }} is NaN or infinite"
        - alert: LmrayLossRises
          expr: >-
            max by (run) (ray_lmray_eval_loss) > 1.1 * min by (run) (min_over_time(ray_lmray_eval_loss[1d]))
          for: 30m
          labels: {severity: warning}
          annotations:
            summary: "The validation loss of run {{ $labels.run }} is 10 % above its best"
        - alert: LmrayJobWaits
          expr: >-
            max by (run) (ray_lmray_jobs{state="waiting"}) > 0
            or on (run) max by (run) (ray_lmray_jobs{state="running",kind="train"})
            unless on (run) max by (run) (ray_lmray_train_step)
          for: 1h
          labels: {severity: warning}
          annotations:
            summary: "Job {{ $labels.run }} has waited for cluster capacity for an hour"
        - alert: LmrayJobFailed
          expr: >-
            sum by (kind) (ray_lmray_jobs_ended_total{state="failed"})
            - (sum by (kind) (ray_lmray_jobs_ended_total{state="failed"} offset 10m)
            or 0 * sum by (kind) (ray_lmray_jobs_ended_total{state="failed"})) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} {{ $labels.kind }} jobs failed in the last ten minutes; `lmray jobs list` names them"
