# Alert rules for Prometheus. docs/guides/monitoring.md says what to do about each.
groups:
  - name: synod
    rules:
      - alert: SynodNoLeader
        expr: synod_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows no leader of group {{ $labels.group }}"
      - alert: SynodVoterDown
        # Only the leader reports this. Without the instance, an election does not reset the alert.
        expr: max without (instance, pod) (synod_server_voters - synod_server_voters_up) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} voters of group {{ $labels.group }} do not answer the leader"
      - alert: SynodLowTolerance
        expr: >
          max without (instance, pod)
          (synod_server_tolerated_failures_wanted - synod_server_tolerated_failures) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "group {{ $labels.group }} survives fewer {{ $labels.domain }} failures than asked for"
      - alert: SynodSlowDisk
        expr: >
          histogram_quantile(0.99, rate(synod_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync its log"
      - alert: SynodLowSpace
        # A node needs room for three snapshots of its state.
        expr: >
          synod_state_bytes > ignoring (group) group_left 0.8 * synod_quota_bytes
          or synod_state_bytes > ignoring (group) group_left synod_disk_free_bytes / 3
          or synod_keys and ignoring (group) synod_memory_data_bytes > 0.8 * synod_memory_data_limit_bytes
          or synod_server_is_full == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "group {{ $labels.group }} on {{ $labels.instance }} is short of space"
      - alert: SynodWrongClock
        expr: abs(synod_clock_offset_seconds) > 0.5 or synod_server_has_time == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the clock of {{ $labels.instance }} disagrees with group {{ $labels.group }}"
      - alert: SynodStuckTransaction
        # Only the leader reports more than 0.
        expr: max without (instance, pod) (synod_oldest_prepared_transaction_seconds) > 30
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a transaction keeps keys of group {{ $labels.group }} locked"
      - alert: SynodCertificateExpires
        expr: synod_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: certificate expires in {{ $value | humanizeDuration }}"
