# A Zabbix template for Bramble, in the format of Zabbix 6.0.
#
# A trigger with a delay also checks the last value before that delay. After a gap in the data, min() alone would fire
# on a single value. Discovery keeps only the names, so it writes to Zabbix's database only when they change.
zabbix_export:
  version: '6.0'
  groups:
    - {uuid: a571c0d144b14fd4a87a9d9b2aa9fcd6, name: Templates/Applications}
  templates:
    - uuid: a43e2266cf6e432ba89e33a212b2a7c9
      template: Bramble by HTTP
      name: Bramble by HTTP
      description: Watches a whole Bramble cluster. Link it to one host, and set {$BRAMBLE.HOST}.
      groups:
        - {name: Templates/Applications}
      macros:
        - macro: '{$BRAMBLE.HOST}'
          value: localhost
          description: The virtual address or the address of a node.
        - macro: '{$BRAMBLE.PORT}'
          value: '7401'
          description: The port of the metrics.
        - macro: '{$BRAMBLE.INTERVAL}'
          value: '1m'
          description: Time between two requests.
        - macro: '{$BRAMBLE.DELAY.SHORT}'
          value: '1m'
          description: Delay for the quorum and for failed devices.
        - macro: '{$BRAMBLE.DELAY.LONG}'
          value: '10m'
          description: Delay for absent nodes and for lack of space.
      valuemaps:
        - uuid: '4f69041542404811a93070ccd2e71cd0'
          name: Bramble urgency
          mappings:
            - {value: '0', newvalue: OK}
            - {value: '1', newvalue: LOOK}
            - {value: '2', newvalue: ACT}
      items:
        - uuid: e2310aa7a18742b08be79f1653648573
          name: 'Bramble: Metrics'
          type: HTTP_AGENT
          key: bramble.metrics
          delay: '{$BRAMBLE.INTERVAL}'
          history: '0'
          trends: '0'
          value_type: TEXT
          timeout: '10s'
          url: http://{$BRAMBLE.HOST}:{$BRAMBLE.PORT}/metrics
        - uuid: '9461f3ab38664b2d93e0de9d2dbc2e86'
          name: 'Bramble: Urgency'
          type: DEPENDENT
          key: bramble.urgency
          delay: '0'
          history: '7d'
          valuemap: {name: Bramble urgency}
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: [bramble_urgency, value, '']
              error_handler: DISCARD_VALUE
          triggers:
            - uuid: '2fc05a051caf41128f70e3e6679135cc'
              name: 'Bramble: No metrics'
              expression: nodata(/Bramble by HTTP/bramble.urgency,{$BRAMBLE.DELAY.LONG})=1
              priority: HIGH
              description: Check that the nodes run. `bramble status --verbose` shows the address of the metrics.
              manual_close: 'YES'
        - uuid: '7604159016444fc9a560f07f31b4a742'
          name: 'Bramble: Nodes that may fail'
          type: DEPENDENT
          key: bramble.nodes_may_fail
          delay: '0'
          history: '7d'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: [bramble_nodes_may_fail, value, '']
              error_handler: DISCARD_VALUE
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
        - uuid: f3214a00fa3f44a68fe8a33ab332c240
          name: 'Bramble: File data'
          type: DEPENDENT
          key: bramble.data_bytes
          delay: '0'
          history: '7d'
          units: B
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: [bramble_data_bytes, value, '']
              error_handler: DISCARD_VALUE
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
        - uuid: a8cd55940fe74df79be0c0d53ed1b9b3
          name: 'Bramble: Finding no_quorum'
          type: DEPENDENT
          key: bramble.finding.no_quorum
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="no_quorum"}', function, count]
          triggers:
            - uuid: c2ecf01d4902466aa0df33148819a9af
              name: 'Bramble: No quorum, programs wait'
              expression: 'min(/Bramble by HTTP/bramble.finding.no_quorum,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.no_quorum,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              priority: HIGH
              description: Are the nodes powered and connected? Run `bramble status`.
              manual_close: 'YES'
        - uuid: '28d8ecd0f0044901872e59acb566a9a2'
          name: 'Bramble: Finding second_cluster'
          type: DEPENDENT
          key: bramble.finding.second_cluster
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="second_cluster"}', function, count]
          triggers:
            - uuid: c9bf14362c57434f93adc03edc46bf3e
              name: 'Bramble: Former nodes run a second cluster'
              expression: 'min(/Bramble by HTTP/bramble.finding.second_cluster,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.second_cluster,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              priority: HIGH
              description: '`bramble status` says how to keep one cluster.'
              manual_close: 'YES'
        - uuid: '2b1932e8acdd454f8039778a08525487'
          name: 'Bramble: Finding snapshots_given_up'
          type: DEPENDENT
          key: bramble.finding.snapshots_given_up
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="snapshots_given_up"}', function, count]
          triggers:
            - uuid: 'a891739424014dd3b1a88ee68971daa0'
              name: 'Bramble: The schedules give up snapshots'
              expression: 'min(/Bramble by HTTP/bramble.finding.snapshots_given_up,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.snapshots_given_up,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              priority: WARNING
              description: Keep more room on the devices.
              manual_close: 'YES'
        - uuid: '234014b307474acb8855c040fd0ed466'
          name: 'Bramble: Finding data_unreachable'
          type: DEPENDENT
          key: bramble.finding.data_unreachable
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="data_unreachable"}', function, count]
          triggers:
            - uuid: '6c42f66d3be844eabef6f0b24272318d'
              name: 'Bramble: All nodes with a part of the data are away'
              expression: 'min(/Bramble by HTTP/bramble.finding.data_unreachable,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.data_unreachable,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              priority: HIGH
              description: '`bramble status` names the nodes to start.'
              manual_close: 'YES'
        - uuid: b70a13577c184cd09fc58f9bb10ad432
          name: 'Bramble: Finding alerts_failing'
          type: DEPENDENT
          key: bramble.finding.alerts_failing
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="alerts_failing"}', function, count]
          triggers:
            - uuid: '932e69d2ae5749938e0e2b2831a3e21c'
              name: 'Bramble: Alerts do not arrive'
              expression: 'min(/Bramble by HTTP/bramble.finding.alerts_failing,1d)>0 and last(/Bramble by HTTP/bramble.finding.alerts_failing,#1:now-1d)>0'
              priority: WARNING
              description: Run `bramble alert test`.
              manual_close: 'YES'
        - uuid: '0d0ede5be3774be2b732b9b4c3fb6404'
          name: 'Bramble: Finding backup_failing'
          type: DEPENDENT
          key: bramble.finding.backup_failing
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_failing"}', function, count]
          triggers:
            - uuid: 'e26c05878bc84b9eb56116ee2477b6d0'
              name: 'Bramble: The last backup has failed'
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_failing,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_failing,#1:now-2h)>0'
              priority: WARNING
              description: '`bramble status` says why. `bramble backup now` tries again.'
              manual_close: 'YES'
        - uuid: '31209f07a09e4c3cbbb8e90c4139a26f'
          name: 'Bramble: Finding backup_overdue'
          type: DEPENDENT
          key: bramble.finding.backup_overdue
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_overdue"}', function, count]
          triggers:
            - uuid: 'd457aaf36dcd4fad8c74ac60206ec198'
              name: 'Bramble: A volume has had no backup for two days'
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_overdue,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_overdue,#1:now-2h)>0'
              priority: WARNING
              description: 'Run `bramble backup now`.'
              manual_close: 'YES'
        - uuid: 'd7944784529744339f85e418d6a6a0b2'
          name: 'Bramble: Finding backup_unproven'
          type: DEPENDENT
          key: bramble.finding.backup_unproven
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_unproven"}', function, count]
          triggers:
            - uuid: '17fe40b6dee64811ab0ffa83d1061d99'
              name: 'Bramble: A trial restore has failed, or is overdue'
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_unproven,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_unproven,#1:now-2h)>0'
              priority: WARNING
              description: 'Run `bramble backup test`.'
              manual_close: 'YES'
        - uuid: '1789f1957dd542a6b6f4300f34e4e405'
          name: 'Bramble: Finding files_not_saved'
          type: DEPENDENT
          key: bramble.finding.files_not_saved
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="files_not_saved"}', function, count]
          triggers:
            - uuid: 'a5cb01c08ccd47fdb9dfc67b6ec22ca4'
              name: 'Bramble: Files outside of volumes have no backup'
              expression: 'min(/Bramble by HTTP/bramble.finding.files_not_saved,1d)>0 and last(/Bramble by HTTP/bramble.finding.files_not_saved,#1:now-1d)>0'
              priority: WARNING
              description: '`bramble status` names them, and says what to do.'
              manual_close: 'YES'
      discovery_rules:
        - uuid: '1e253c8c38f140a8995e2a8b7e414aff'
          name: Nodes
          type: DEPENDENT
          key: bramble.nodes
          delay: '0'
          lifetime: '1d'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_TO_JSON
              parameters: [bramble_node_up]
            - type: JAVASCRIPT
              parameters:
                - |
                  return JSON.stringify(JSON.parse(value).map(function (sample) {
                    return {'{#NODE}': sample.labels.node};
                  }));
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
          item_prototypes:
            - uuid: '8b3f686c8e7145558b1698a8cda0a09c'
              name: 'Node {#NODE}: Up'
              type: DEPENDENT
              key: 'bramble.node_up[{#NODE}]'
              delay: '0'
              history: '7d'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_node_up{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: fd0c7c54cde648c781923f5819fdb98f
              name: 'Node {#NODE}: Version'
              type: DEPENDENT
              key: 'bramble.node_info[{#NODE}]'
              delay: '0'
              history: '7d'
              value_type: CHAR
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_node_info{node="{#NODE}"}', label, version]
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '8de976ae0c924a72804e473bedbcd22b'
              name: 'Node {#NODE}: Memory'
              type: DEPENDENT
              key: 'bramble.node_resident_bytes[{#NODE}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_node_resident_bytes{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: f038b5244a43482fb1df1d92f89143b5
              name: 'Node {#NODE}: Missing chunks'
              type: DEPENDENT
              key: 'bramble.chunks_missing[{#NODE}]'
              delay: '0'
              history: '7d'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_chunks_missing{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: f6e59e3a76384b7c8d48630588dc2c2a
              name: 'Node {#NODE}: Repaired chunks'
              type: DEPENDENT
              key: 'bramble.chunks_repaired_total[{#NODE}]'
              delay: '0'
              history: '7d'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_chunks_repaired_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '6f5fa726ee484bd19a5d83a3e6a239fc'
              name: 'Node {#NODE}: Capacity'
              type: DEPENDENT
              key: 'bramble.device_capacity_bytes[{#NODE}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_capacity_bytes{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '6cff3c001c5f4fb591fbaf60dd90cc2b'
              name: 'Node {#NODE}: Free space'
              type: DEPENDENT
              key: 'bramble.device_available_bytes[{#NODE}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_available_bytes{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
            - uuid: '597b7d36fa014627830930a88424d298'
              name: 'Node {#NODE}: Full in'
              type: DEPENDENT
              key: 'bramble.device_full_in_seconds[{#NODE}]'
              delay: '0'
              history: '7d'
              units: s
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_full_in_seconds{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '2ad0a049c76648cf839459134c49c1e3'
              name: 'Node {#NODE}: Written in total'
              type: DEPENDENT
              key: 'bramble.device_written_bytes_total[{#NODE}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_written_bytes_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '3f43c1c6323943998feb78ebbdcbdec5'
              name: 'Node {#NODE}: Write rate'
              type: DEPENDENT
              key: 'bramble.device_written_bytes_total.rate[{#NODE}]'
              delay: '0'
              history: '7d'
              units: Bps
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_written_bytes_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: '16c9f322f98f43ebbe5a777d9c6be1ea'
              name: 'Node {#NODE}: Sync time of the last day'
              type: DEPENDENT
              key: 'bramble.device_sync_recent_seconds[{#NODE}]'
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: s
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_sync_recent_seconds{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: d6326ceb15c14d7e864cc626761ded68
              name: 'Node {#NODE}: Sync time when new'
              type: DEPENDENT
              key: 'bramble.device_sync_new_seconds[{#NODE}]'
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: s
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_sync_new_seconds{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '5252520ac8284dd1a25052b3d0843a29'
              name: 'Node {#NODE}: Finding device_failed'
              type: DEPENDENT
              key: 'bramble.finding.device_failed[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_failed",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '6dd3ee324b8c4e8583e21572ad51718c'
                  name: 'Bramble: The device of {#NODE} has failed'
                  expression: 'min(/Bramble by HTTP/bramble.finding.device_failed[{#NODE}],{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.device_failed[{#NODE}],#1:now-{$BRAMBLE.DELAY.SHORT})>0'
                  priority: AVERAGE
                  description: Plug it in again, or replace it with `bramble bootstrap --disk DEVICE`.
                  manual_close: 'YES'
            - uuid: '4b0b0b88d647409d8e0a40d776bbb5e2'
              name: 'Node {#NODE}: Finding low_voltage'
              type: DEPENDENT
              key: 'bramble.finding.low_voltage[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="low_voltage",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: 'ff97eeef3f92431d8808d8332bd46c12'
                  name: 'Bramble: The voltage of {#NODE} was too low'
                  expression: 'last(/Bramble by HTTP/bramble.finding.low_voltage[{#NODE}])>0'
                  priority: WARNING
                  description: Use the official power supply, or give the disk a powered hub.
                  manual_close: 'YES'
            - uuid: 'e59204a04eaf4e4486eac228c0e972a3'
              name: 'Node {#NODE}: Finding clock_differs'
              type: DEPENDENT
              key: 'bramble.finding.clock_differs[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="clock_differs",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '0cd8648dabb94c2c8e896a302bda4ccd'
                  name: 'Bramble: The clock of {#NODE} differs from the others'
                  expression: 'min(/Bramble by HTTP/bramble.finding.clock_differs[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.clock_differs[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: WARNING
                  description: Check the time with `timedatectl`.
                  manual_close: 'YES'
            - uuid: '34863ceaa6d240f7ae91760bdecd47b3'
              name: 'Node {#NODE}: Finding store_in_memory'
              type: DEPENDENT
              key: 'bramble.finding.store_in_memory[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="store_in_memory",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '383f9e32b3b4435691043fc113dcf14b'
                  name: 'Bramble: The store of {#NODE} lies in memory'
                  expression: 'min(/Bramble by HTTP/bramble.finding.store_in_memory[{#NODE}],{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.store_in_memory[{#NODE}],#1:now-{$BRAMBLE.DELAY.SHORT})>0'
                  priority: HIGH
                  description: A power cut loses its synced data. Run `bramble status`.
                  manual_close: 'YES'
            - uuid: cc8ef7fe90a041efb3c45c6d0631c3c2
              name: 'Node {#NODE}: Finding node_away'
              type: DEPENDENT
              key: 'bramble.finding.node_away[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="node_away",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: bd8d2b90e62f4a8a9f270fb392c9e443
                  name: 'Bramble: {#NODE} is away'
                  expression: 'min(/Bramble by HTTP/bramble.finding.node_away[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.node_away[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: AVERAGE
                  description: Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine.
                  manual_close: 'YES'
            - uuid: cc2afaba7c6541cf9059ccdc2b89e10a
              name: 'Node {#NODE}: Finding not_mounted'
              type: DEPENDENT
              key: 'bramble.finding.not_mounted[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="not_mounted",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '1facfcdea17e4016a5088e1aba637fee'
                  name: 'Bramble: The filesystem is not mounted on {#NODE}'
                  expression: 'min(/Bramble by HTTP/bramble.finding.not_mounted[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.not_mounted[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: AVERAGE
                  description: '`journalctl -u bramble` on that node says why.'
                  manual_close: 'YES'
            - uuid: 'c5b9c95c61ff49c887e15decc177952e'
              name: 'Node {#NODE}: Finding chunks_damaged'
              type: DEPENDENT
              key: 'bramble.finding.chunks_damaged[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="chunks_damaged",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '824e873743ba4138a8ff594f38dcf7ce'
                  name: 'Bramble: {#NODE} cannot repair damaged chunks'
                  expression: 'min(/Bramble by HTTP/bramble.finding.chunks_damaged[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.chunks_damaged[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: HIGH
                  description: The device is full, or no node that answers has a good copy.
                  manual_close: 'YES'
            - uuid: a54052a4937048b99e9eba6a5959951c
              name: 'Node {#NODE}: Finding files_damaged'
              type: DEPENDENT
              key: 'bramble.finding.files_damaged[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="files_damaged",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '992d3bd0b49e48a3a5161abbebd253ae'
                  name: 'Bramble: {#NODE} has found files without a good copy'
                  expression: 'min(/Bramble by HTTP/bramble.finding.files_damaged[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.files_damaged[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: HIGH
                  description: Restore them from a backup. `bramble status` says how to find them.
                  manual_close: 'YES'
            - uuid: '2aed3d946c834a368e1bddb4c26b1866'
              name: 'Node {#NODE}: Finding device_full'
              type: DEPENDENT
              key: 'bramble.finding.device_full[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_full",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: a40569ac66e042038044c0c51279f5bf
                  name: 'Bramble: The device of {#NODE} will soon be full'
                  expression: 'min(/Bramble by HTTP/bramble.finding.device_full[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.device_full[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: WARNING
                  description: Delete files. `bramble volume ls` shows the sizes of the volumes.
                  manual_close: 'YES'
            - uuid: fcb2f52920bf4e108551960dc655fe60
              name: 'Node {#NODE}: Finding damage_repeated'
              type: DEPENDENT
              key: 'bramble.finding.damage_repeated[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="damage_repeated",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: '1dd5aa85ec6440b0ab25420f421e3f60'
                  name: 'Bramble: {#NODE} has repaired damage again'
                  expression: 'last(/Bramble by HTTP/bramble.finding.damage_repeated[{#NODE}])>0'
                  priority: WARNING
                  description: Order a new device, and run `bramble scrub --now`.
                  manual_close: 'YES'
            - uuid: '908d5173adf04e73a40b9717db4c8706'
              name: 'Node {#NODE}: Finding device_slow'
              type: DEPENDENT
              key: 'bramble.finding.device_slow[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_slow",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: f375f304481d43f8b3adf7f7580306ea
                  name: 'Bramble: The device of {#NODE} has become slow'
                  expression: 'last(/Bramble by HTTP/bramble.finding.device_slow[{#NODE}])>0'
                  priority: WARNING
                  description: Order a new device. `bramble status --verbose` shows the sync times.
                  manual_close: 'YES'
            - uuid: '219715e27c56494db50a50501300b1e3'
              name: 'Node {#NODE}: Finding device_worn'
              type: DEPENDENT
              key: 'bramble.finding.device_worn[{#NODE}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_worn",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: '260a47e8675447e6aa8851b7c191a33f'
                  name: 'Bramble: The device of {#NODE} is worn out'
                  expression: 'last(/Bramble by HTTP/bramble.finding.device_worn[{#NODE}])>0'
                  priority: WARNING
                  description: Order a new device.
                  manual_close: 'YES'
          graph_prototypes:
            - uuid: '2bd80cc47a6f48d4ac61be4d55190630'
              name: 'Node {#NODE}: Space'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.device_available_bytes[{#NODE}]'}
                - sortorder: '1'
                  color: '888888'
                  item: {host: Bramble by HTTP, key: 'bramble.device_capacity_bytes[{#NODE}]'}
            - uuid: '24c1c1fccb45412891a94abdbab0cfc3'
              name: 'Node {#NODE}: Sync time'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.device_sync_recent_seconds[{#NODE}]'}
                - sortorder: '1'
                  color: '888888'
                  item: {host: Bramble by HTTP, key: 'bramble.device_sync_new_seconds[{#NODE}]'}
          trigger_prototypes:
            - uuid: '2ebc060d365c4b71a3e29ac990c86b1f'
              name: 'Bramble: The device of {#NODE} is 95 % full'
              expression: 'max(/Bramble by HTTP/bramble.device_available_bytes[{#NODE}],{$BRAMBLE.DELAY.LONG})<=0.05*last(/Bramble by HTTP/bramble.device_capacity_bytes[{#NODE}])'
              priority: HIGH
              description: It will soon take no more data. Delete files.
              manual_close: 'YES'
        - uuid: bf088eb23ad1469c8a1642dcf8329f14
          name: Volumes
          type: DEPENDENT
          key: bramble.volumes
          delay: '0'
          lifetime: '1d'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_TO_JSON
              parameters: [bramble_volume_used_bytes]
            - type: JAVASCRIPT
              parameters:
                - |
                  return JSON.stringify(JSON.parse(value).map(function (sample) {
                    return {'{#VOLUME}': sample.labels.volume};
                  }));
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
          item_prototypes:
            - uuid: c3170adedc0f443980ca10e131bc2a63
              name: 'Volume {#VOLUME}: Used'
              type: DEPENDENT
              key: 'bramble.volume_used_bytes[{#VOLUME}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_used_bytes{volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '2f1ac519fed44468ac2daaf5de3e60bd'
              name: 'Volume {#VOLUME}: Limit'
              type: DEPENDENT
              key: 'bramble.volume_limit_bytes[{#VOLUME}]'
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_limit_bytes{volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '59e38e9ba3844328a34e8b81c2bd8325'
              name: 'Volume {#VOLUME}: Finding volume_full'
              type: DEPENDENT
              key: 'bramble.finding.volume_full[{#VOLUME}]'
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="volume_full",subject="{#VOLUME}"}', function, count]
              trigger_prototypes:
                - uuid: ace37db48cd84a659b7697df5b95f119
                  name: 'Bramble: Volume {#VOLUME} is nearly full'
                  expression: 'min(/Bramble by HTTP/bramble.finding.volume_full[{#VOLUME}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.volume_full[{#VOLUME}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  priority: WARNING
                  description: Delete files in it, or raise its limit with `bramble volume set`.
                  manual_close: 'YES'
          graph_prototypes:
            - uuid: '248e5c40a4524ae8afa3c9e9700288d5'
              name: 'Volume {#VOLUME}: Space'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.volume_used_bytes[{#VOLUME}]'}
                - sortorder: '1'
                  color: '888888'
                  item: {host: Bramble by HTTP, key: 'bramble.volume_limit_bytes[{#VOLUME}]'}
