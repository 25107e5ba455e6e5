# Alert rules for Prometheus. Name this file under `rule_files`, unless the chart installs it.
groups:
  - name: efc
    rules:
      - alert: EfcNoLeader
        expr: absent(efc_master_is_leader == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The EFC masters have no leader, so read-write volumes wait.
          description: >-
            Start a majority of the masters. If a majority has lost its disks for good, run
            `efc masters rebuild` in the pod of the survivor.
      - alert: EfcLateUploads
        expr: efc_master_alerts{cause="late-uploads"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An EFC mount cannot upload its changes in time.
          description: >-
            Keep the mount's node running, because it may have the only copy. The dashboard's Mounts page
            names the mount, and `efc dirty` lists its files.
      - alert: EfcCertificateEnds
        expr: efc_master_alerts{cause="certificate-ends"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A certificate of EFC expires within three weeks.
          description: Renew it, or nothing can mount or restart. The dashboard names the holders.
      - alert: EfcCallsHang
        expr: max by (namespace, pod, node) (efc_workload_stall_seconds_max) > 120
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A program has been waiting for EFC for minutes.
          description: Run `efc why` on its mount, or open the dashboard's Why? page.
      - alert: EfcCallsFail
        expr: efc_master_alerts{cause="errors"} > 0
        labels: {severity: warning}
        annotations:
          summary: Programs have got errors from EFC.
          description: Run `efc top --sort errors` to find them, and `efc logs` on their mounts.
      - alert: EfcWorkerDown
        expr: efc_master_alerts{cause=~"worker-gone|no-workers"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A worker of EFC is down, so more reads go to the origin.
          description: Run `efc status`, which names it.
      - alert: EfcMasterDown
        expr: efc_master_alerts{cause=~"master-down|master-stuck"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A master of EFC or its disk does not answer.
          description: Run `efc status`, which names it.
      - alert: EfcCacheDiskFails
        expr: efc_master_alerts{cause=~"disk-failed|disk-full"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A worker of EFC cannot use all of a disk.
          description: Run `efc status`, which names both.
      - alert: EfcPinIncomplete
        expr: efc_master_alerts{cause=~"pin-incomplete|pinned-full"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Pinned data of EFC does not fit, or cannot be loaded.
          description: Run `efc cache pins`.
      - alert: EfcVolumeFull
        expr: efc_master_alerts{cause="volume-full"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A volume of EFC has nearly reached its quota.
          description: Run `efc volume list`.
