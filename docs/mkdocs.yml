# scripts/manual builds the site from a copy of the pages.
site_name: Bramble
docs_dir: pages
use_directory_urls: false
strict: true
theme:
  name: readthedocs
  # It would load a script from another host.
  highlightjs: false
extra_css: [docs/site.css]
nav:
  - Bramble: README.md
  - Contents: docs/README.md
  - Start:
      - Tutorial: docs/TUTORIAL.md
      - Other systems: docs/ALTERNATIVES.md
      - Hardware: docs/HARDWARE.md
      - Install: docs/INSTALL.md
      - Example stacks: scripts/stacks/README.md
      - Kubernetes: docs/KUBERNETES.md
      - Move from GlusterFS: docs/GLUSTERFS.md
  - Tasks:
      - Run a cluster: docs/OPERATIONS.md
      - Bring files back: docs/RESTORE.md
      - Recover from a failure: docs/RECOVERY.md
      - Diagnosis: docs/DIAGNOSIS.md
      - Volumes: docs/VOLUMES.md
      - Backups: docs/BACKUP.md
      - Alerts: docs/ALERTS.md
      - Monitoring: docs/MONITORING.md
      - Cluster sizes: docs/CLUSTER-SIZES.md
      - Spare card: docs/SPARE-CARD.md
      - Share with laptops: docs/SHARE.md
  - Reference:
      - Commands: docs/COMMANDS.md
      - Settings: docs/SETTINGS.md
      - Tested applications: docs/APPLICATIONS.md
      - What applications can rely on: docs/SEMANTICS.md
      - Limits: docs/LIMITS.md
      - Measurements: docs/PERFORMANCE.md
      - Security: SECURITY.md
      - Changelog: CHANGELOG.md
  - Design:
      - Architecture and glossary: ARCHITECTURE.md
      - Decisions:
          - Contents: docs/design/README.md
          - The log and the journal: docs/design/journal.md
          - The metadata engine: docs/design/metadata-engine.md
          - Chunks: docs/design/chunks.md
          - The cleaner: docs/design/cleaner.md
          - Compression: docs/design/compression.md
          - Space: docs/design/space.md
          - Reads: docs/design/reads.md
          - Leases and locks: docs/design/leases.md
          - Write-behind: docs/design/write-behind.md
          - What the kernel caches: docs/design/kernel-cache.md
          - Watchers: docs/design/watchers.md
          - Membership: docs/design/membership.md
          - Devices: docs/design/devices.md
          - Fail-slow nodes: docs/design/fail-slow.md
          - The daemon: docs/design/daemon.md
          - Dead mounts: docs/design/dead-mounts.md
          - Volumes: docs/design/volumes.md
          - Kubernetes: docs/design/kubernetes.md
          - Backups: docs/design/backups.md
          - Import: docs/design/import.md
          - Findings, alerts and wear: docs/design/monitoring.md
          - Tests: docs/design/tests.md
          - The simulation: docs/design/simulation.md
          - Measurements of single mechanisms: docs/design/measurements.md
          - Raft library and patched crates: docs/design/dependencies.md
          - What Bramble leaves out: docs/design/left-out.md
      - Promises and their tests: docs/design/promises.md
      - Formats: docs/FORMAT.md
      - Contributing: CONTRIBUTING.md
      - Benchmarks: bench/README.md
