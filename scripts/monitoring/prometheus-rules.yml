# Alerting rules for Bramble. The name of the scrape job must begin with "bramble". Use one job for each cluster.
# Every node reports on the whole cluster, so the rules merge the targets of a job.
# The generated parts come from fs/crates/status/src/findings/kinds.rs.
groups:
  - name: bramble
    rules:
      - alert: BrambleUnreachable
        expr: max by (job) (up{job=~"bramble.*"}) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "No node serves metrics"
          description: "Check that the nodes run. `bramble status --verbose` shows the address of the metrics."
      - alert: BrambleDeviceCriticallyFull
        expr: min by (job, node) (bramble_device_available_bytes / bramble_device_capacity_bytes) <= 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The device of {{ $labels.node }} is 95 % full"
          description: "It will soon take no more data. `bramble df` shows what fills it."
      # generated:begin
      - alert: BrambleNoQuorum
        expr: max by (job) (bramble_finding{name="no_quorum"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No quorum, programs wait"
          description: "Are the nodes powered and connected? Run `bramble status`."
      - alert: BrambleSecondCluster
        expr: max by (job) (bramble_finding{name="second_cluster"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Former nodes run a second cluster"
          description: "`bramble status` says how to keep one cluster."
      - alert: BrambleNoSpace
        expr: max by (job) (bramble_finding{name="no_space"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Programs cannot write"
          description: "Files have reserved the free space. `bramble df` shows their sizes."
      - alert: BrambleDataUnreachable
        expr: max by (job) (bramble_finding{name="data_unreachable"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "All nodes with a part of the data are away"
          description: "`bramble status` names the nodes to start."
      - alert: BrambleChangesStuck
        expr: max by (job, subject) (bramble_finding{name="changes_stuck"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} does not commit its changes"
          description: "Programs there wait. Run `bramble status`."
      - alert: BrambleNodeAway
        expr: max by (job, subject) (bramble_finding{name="node_away"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} is away"
          description: "Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine."
      - alert: BrambleNodeSlow
        expr: max by (job, subject) (bramble_finding{name="node_slow"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} does not keep up with the other nodes"
          description: "`bramble status` says what to check."
      - alert: BrambleLinkDown
        expr: max by (job, subject) (bramble_finding{name="link_down"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} does not reach another node"
          description: "`bramble status` says what to check."
      - alert: BrambleNotMounted
        expr: max by (job, subject) (bramble_finding{name="not_mounted"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The filesystem is not mounted on {{ $labels.subject }}"
          description: "`journalctl -u bramble` on that node says why."
      - alert: BrambleContainersCutOff
        expr: max by (job, subject) (bramble_finding{name="containers_cut_off"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Programs on {{ $labels.subject }} cannot use their files"
          description: "Restart them. `bramble status` names them."
      - alert: BrambleMountEnded
        expr: max by (job, subject) (bramble_finding{name="mount_ended"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has lost its session, and has mounted again"
          description: "Run `bramble events`. Repeat the jobs that have ended."
      - alert: BrambleVolumeShadowed
        expr: max by (job, subject) (bramble_finding{name="volume_shadowed"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A local volume on {{ $labels.subject }} hides a volume of the cluster"
          description: "Run `bramble status` on that node."
      - alert: BrambleDeviceFailed
        expr: max by (job, subject) (bramble_finding{name="device_failed"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The device of {{ $labels.subject }} has failed"
          description: "Plug it in again, or replace it with `bramble bootstrap --disk DEVICE`."
      - alert: BrambleStoreInMemory
        expr: max by (job, subject) (bramble_finding{name="store_in_memory"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The store of {{ $labels.subject }} lies in memory"
          description: "A power cut loses its synced data. Run `bramble status`."
      - alert: BrambleNodeUnstable
        expr: max by (job, subject) (bramble_finding{name="node_unstable"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} fails again and again"
          description: "Check its power supply and its cable. `bramble events` lists the failures."
      - alert: BrambleFilesystemErrors
        expr: max by (job, subject) (bramble_finding{name="filesystem_errors"})
        labels: {severity: warning}
        annotations:
          summary: "ext4 has recorded errors on the device of {{ $labels.subject }}"
          description: "Run `bramble status`. The device may be failing."
      - alert: BrambleLowVoltage
        expr: max by (job, subject) (bramble_finding{name="low_voltage"})
        labels: {severity: warning}
        annotations:
          summary: "The voltage of {{ $labels.subject }} was too low"
          description: "Use the official power supply, or give the disk a powered hub."
      - alert: BrambleClockDiffers
        expr: max by (job, subject) (bramble_finding{name="clock_differs"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.subject }} differs from the others"
          description: "Check the time with `timedatectl`."
      - alert: BrambleDeviceFull
        expr: max by (job, subject) (bramble_finding{name="device_full"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The device of {{ $labels.subject }} will soon be full"
          description: "Run `bramble df` to see what fills it."
      - alert: BrambleVolumeFull
        expr: max by (job, subject) (bramble_finding{name="volume_full"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.subject }} is nearly full"
          description: "Delete files in it, or raise its limit with `bramble volume set`."
      - alert: BrambleSnapshotsGivenUp
        expr: max by (job) (bramble_finding{name="snapshots_given_up"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The schedules give up snapshots"
          description: "Keep more room on the devices."
      - alert: BrambleDamageRepeated
        expr: max by (job, subject) (bramble_finding{name="damage_repeated"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has repaired damage again"
          description: "Order a new device, and run `bramble scrub --now`."
      - alert: BrambleDeviceSlow
        expr: max by (job, subject) (bramble_finding{name="device_slow"})
        labels: {severity: warning}
        annotations:
          summary: "The device of {{ $labels.subject }} is slow"
          description: "Run `bramble top`. If no other program uses the device, order a new one."
      - alert: BrambleDeviceWorn
        expr: max by (job, subject) (bramble_finding{name="device_worn"})
        labels: {severity: warning}
        annotations:
          summary: "The device of {{ $labels.subject }} is worn out"
          description: "Order a new device."
      - alert: BrambleChunksDamaged
        expr: max by (job, subject) (bramble_finding{name="chunks_damaged"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} cannot repair damaged chunks"
          description: "The device is full, or no node that answers has a good copy."
      - alert: BrambleFilesDamaged
        expr: max by (job, subject) (bramble_finding{name="files_damaged"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} has found files without a good copy"
          description: "Restore them from a backup. `bramble status` says how to find them."
      - alert: BrambleAlertsFailing
        expr: max by (job) (bramble_finding{name="alerts_failing"})
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Alerts do not arrive"
          description: "Run `bramble alert test`."
      - alert: BrambleBackupFailing
        expr: max by (job) (bramble_finding{name="backup_failing"})
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "The last backup has failed"
          description: "`bramble status` says why. `bramble backup now` tries again."
      - alert: BrambleBackupOverdue
        expr: max by (job) (bramble_finding{name="backup_overdue"})
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "A volume has had no backup for two days"
          description: "Run `bramble backup now`."
      - alert: BrambleBackupUnproven
        expr: max by (job) (bramble_finding{name="backup_unproven"})
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "A trial restore has failed, or is overdue"
          description: "Run `bramble backup test`."
      - alert: BrambleFilesNotSaved
        expr: max by (job) (bramble_finding{name="files_not_saved"})
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Files outside of volumes have no backup"
          description: "`bramble status` names them, and says what to do."
      - alert: BrambleDockerDown
        expr: max by (job, subject) (bramble_finding{name="docker_down"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Docker does not work on {{ $labels.subject }}"
          description: "Run `systemctl restart docker` there."
      - alert: BrambleSwarmDown
        expr: max by (job) (bramble_finding{name="swarm_down"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "No manager of Swarm works"
          description: "Docker must run on most managers."
      - alert: BrambleSwarmDegraded
        expr: max by (job) (bramble_finding{name="swarm_degraded"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Swarm lacks a machine or a manager"
          description: "`bramble status` says what to do."
      - alert: BrambleServiceDown
        expr: max by (job, subject) (bramble_finding{name="service_down"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A service lacks replicas"
          description: "`bramble status` names it."
      - alert: BrambleDeploymentFailed
        expr: max by (job, subject) (bramble_finding{name="deployment_failed"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "An update of a service or a job has failed"
          description: "`bramble status` names it."
      - alert: BrambleVolumeLocal
        expr: max by (job, subject) (bramble_finding{name="volume_local"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A service keeps files outside of Bramble"
          description: "`bramble status` says how to move them in."
      - alert: BrambleAddressDown
        expr: max by (job) (bramble_finding{name="address_down"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The virtual address does not work"
          description: "`bramble status` says why."
      - alert: BrambleKeepalivedDown
        expr: max by (job, subject) (bramble_finding{name="keepalived_down"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} cannot take the virtual address"
          description: "Run `bramble bootstrap --no-swarm` there."
      - alert: BrambleKubernetesFailing
        expr: max by (job, subject) (bramble_finding{name="kubernetes_failing"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The service for Kubernetes fails on {{ $labels.subject }}"
          description: "`bramble status` says why."
      - alert: BrambleBlackouts
        expr: max by (job) (bramble_finding{name="blackouts"})
        labels: {severity: warning}
        annotations:
          summary: "The nodes lose power together again and again"
          description: "Check what they share: socket, power strip and power supply."
      # generated:end
      # The last rules cover each finding that has no rule above, also one of a newer Bramble.
      - record: other:bramble_finding_urgency:max
        # generated:begin
        expr: |
          max by (job, name, subject) (bramble_finding_urgency{
            name!~"no_quorum|second_cluster|no_space|data_unreachable|changes_stuck",
            name!~"node_away|node_slow|link_down|not_mounted|containers_cut_off",
            name!~"mount_ended|volume_shadowed|device_failed|store_in_memory|node_unstable",
            name!~"filesystem_errors|low_voltage|clock_differs|device_full|volume_full",
            name!~"snapshots_given_up|damage_repeated|device_slow|device_worn|chunks_damaged",
            name!~"files_damaged|alerts_failing|backup_failing|backup_overdue|backup_unproven",
            name!~"files_not_saved|docker_down|swarm_down|swarm_degraded|service_down",
            name!~"deployment_failed|volume_local|address_down|keepalived_down|kubernetes_failing",
            name!~"blackouts"
          })
        # generated:end
      - alert: BrambleOtherFinding
        expr: other:bramble_finding_urgency:max
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "A finding lasts: {{ $labels.name }} {{ $labels.subject }}"
          description: "Run `bramble status`."
      - alert: BrambleOtherUrgentFinding
        expr: other:bramble_finding_urgency:max == 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "An urgent finding lasts: {{ $labels.name }} {{ $labels.subject }}"
          description: "Run `bramble status`."
