# Prometheus alerting rules, explained in observability.md and tested by `tests/tools/alerts`.
# Adjust the thresholds to your workload.
groups:
  - name: redlock
    rules:
      - alert: RedlockLocksLost
        expr: increase(redlock_lost_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: Instance {{ $labels.instance }} lost a lock ({{ $labels.reason }})
      - alert: RedlockNoQuorum
        # A call also ends with no_quorum after split votes on healthy servers, but its attempts then count as refused.
        expr: >
          sum by (job, manager) (
            increase(redlock_locks_total{outcome="no_quorum"}[5m])
            and increase(redlock_rounds_total{outcome="no_quorum"}[5m]) > 0
          ) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} cannot acquire locks because too few servers are available"
      - alert: RedlockMisconfigured
        expr: sum by (job, node) (increase(redlock_node_requests_total{outcome="rejected"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.node }} is rejecting requests from {{ $labels.job }}
      - alert: RedlockNodeDown
        expr: >
          avg by (job, node) (avg_over_time(redlock_node_healthy[5m])) < 0.5
          and sum by (job, node) (increase(redlock_node_requests_total[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Requests from {{ $labels.job }} to server {{ $labels.node }} are failing
      - alert: RedlockHeldTooLong
        expr: time() - (redlock_oldest_lock_timestamp_seconds > 0) > 3600
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has held a lock for {{ $value | humanizeDuration }}"
      - alert: RedlockPendingReleases
        expr: min_over_time(redlock_pending_releases[10m]) > 100
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.node }} is not confirming lock releases from {{ $labels.instance }}
      - alert: RedlockContention
        expr: >
          sum by (job, manager) (increase(redlock_locks_total{outcome="contended"}[15m]))
          / sum by (job, manager) (increase(redlock_locks_total[15m])) > 0.2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of calls from {{ $labels.job }} give up waiting for a lock"
