groups:
  - name: skep
    rules:
      # Without a leader, the next three rules have no data.
      - alert: SkepHasNoLeader
        expr: absent(swarm_manager_leader == 1)
        for: 2m
      - alert: SkepProblem
        expr: max(skep_problems) > 0
        for: 2m
        annotations: { summary: "Run 'skep status' for the cause and the remedy." }
      - alert: SkepReplicasMissing
        expr: max by (service) (skep_service_desired_replicas - skep_service_running_replicas) > 0
        for: 5m
      - alert: SkepBackupIsOld
        expr: max by (volume) (skep_volume_backup_age_seconds) > 26 * 3600
        for: 5m
      - alert: SkepCertificateExpires
        expr: min by (host) (skep_certificate_expiry_timestamp_seconds) - time() < 5 * 86400
        for: 1h
