# A Zabbix template for Bramble, in the format of Zabbix 6.0.
#
# A trigger with a delay also checks the last value before that delay. After a gap in the data, min() alone would fire
# on a single value. Discovery keeps only the names, so it writes to Zabbix's database only when they change.
# A sum of 0 is discarded, because it stands for a node that does not answer. A mean without any call has no value.
# The generated parts come from fs/crates/status/src/findings/kinds.rs.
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
        - macro: '{$BRAMBLE.DELAY.OTHER}'
          value: '1d'
          description: Delay for findings that have no trigger of their own.
        - macro: '{$BRAMBLE.MEAN}'
          value: '3m'
          description: Sync times and request times are means over this time. It must be longer than the interval.
      tags:
        - {tag: class, value: storage}
        - {tag: target, value: bramble}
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
          tags: [{tag: component, value: raw}]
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
          tags: [{tag: component, value: health}]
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
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: Check that the nodes run. `bramble status --verbose` shows the address of the metrics.
              manual_close: 'YES'
        - uuid: '7604159016444fc9a560f07f31b4a742'
          name: 'Bramble: Nodes that may fail'
          type: DEPENDENT
          key: bramble.nodes_may_fail
          tags: [{tag: component, value: health}]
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
          tags: [{tag: component, value: space}]
          delay: '0'
          history: '7d'
          units: B
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: [bramble_data_bytes, value, '']
              error_handler: DISCARD_VALUE
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
        # generated:begin
        - uuid: 'a8cd55940fe74df79be0c0d53ed1b9b3'
          name: 'Bramble: Finding no_quorum'
          type: DEPENDENT
          key: 'bramble.finding.no_quorum'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="no_quorum"}', function, count]
          triggers:
            - uuid: 'c2ecf01d4902466aa0df33148819a9af'
              name: "Bramble: No quorum, programs wait"
              expression: 'min(/Bramble by HTTP/bramble.finding.no_quorum,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.no_quorum,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "Are the nodes powered and connected? Run `bramble status`."
              manual_close: 'YES'
        - uuid: '28d8ecd0f0044901872e59acb566a9a2'
          name: 'Bramble: Finding second_cluster'
          type: DEPENDENT
          key: 'bramble.finding.second_cluster'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="second_cluster"}', function, count]
          triggers:
            - uuid: 'c9bf14362c57434f93adc03edc46bf3e'
              name: "Bramble: Former nodes run a second cluster"
              expression: 'min(/Bramble by HTTP/bramble.finding.second_cluster,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.second_cluster,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "`bramble status` says how to keep one cluster."
              manual_close: 'YES'
        - uuid: '2af15c9d49f24ef6bcdc55f7355a196e'
          name: 'Bramble: Finding no_space'
          type: DEPENDENT
          key: 'bramble.finding.no_space'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="no_space"}', function, count]
          triggers:
            - uuid: 'cc7a05e50a9a480fae630fc19e5bba84'
              name: "Bramble: Programs cannot write"
              expression: 'min(/Bramble by HTTP/bramble.finding.no_space,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.no_space,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "Files have reserved the free space. `bramble df` shows their sizes."
              manual_close: 'YES'
        - uuid: '234014b307474acb8855c040fd0ed466'
          name: 'Bramble: Finding data_unreachable'
          type: DEPENDENT
          key: 'bramble.finding.data_unreachable'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="data_unreachable"}', function, count]
          triggers:
            - uuid: '6c42f66d3be844eabef6f0b24272318d'
              name: "Bramble: All nodes with a part of the data are away"
              expression: 'min(/Bramble by HTTP/bramble.finding.data_unreachable,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.data_unreachable,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "`bramble status` names the nodes to start."
              manual_close: 'YES'
        - uuid: '2b1932e8acdd454f8039778a08525487'
          name: 'Bramble: Finding snapshots_given_up'
          type: DEPENDENT
          key: 'bramble.finding.snapshots_given_up'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="snapshots_given_up"}', function, count]
          triggers:
            - uuid: 'a891739424014dd3b1a88ee68971daa0'
              name: "Bramble: The schedules give up snapshots"
              expression: 'min(/Bramble by HTTP/bramble.finding.snapshots_given_up,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.snapshots_given_up,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: capacity}]
              priority: WARNING
              description: "Keep more room on the devices."
              manual_close: 'YES'
        - uuid: 'b70a13577c184cd09fc58f9bb10ad432'
          name: 'Bramble: Finding alerts_failing'
          type: DEPENDENT
          key: 'bramble.finding.alerts_failing'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="alerts_failing"}', function, count]
          triggers:
            - uuid: '932e69d2ae5749938e0e2b2831a3e21c'
              name: "Bramble: Alerts do not arrive"
              expression: 'min(/Bramble by HTTP/bramble.finding.alerts_failing,1d)>0 and last(/Bramble by HTTP/bramble.finding.alerts_failing,#1:now-1d)>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "Run `bramble alert test`."
              manual_close: 'YES'
        - uuid: '0d0ede5be3774be2b732b9b4c3fb6404'
          name: 'Bramble: Finding backup_failing'
          type: DEPENDENT
          key: 'bramble.finding.backup_failing'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_failing"}', function, count]
          triggers:
            - uuid: 'e26c05878bc84b9eb56116ee2477b6d0'
              name: "Bramble: The last backup has failed"
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_failing,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_failing,#1:now-2h)>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "`bramble status` says why. `bramble backup now` tries again."
              manual_close: 'YES'
        - uuid: '31209f07a09e4c3cbbb8e90c4139a26f'
          name: 'Bramble: Finding backup_overdue'
          type: DEPENDENT
          key: 'bramble.finding.backup_overdue'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_overdue"}', function, count]
          triggers:
            - uuid: 'd457aaf36dcd4fad8c74ac60206ec198'
              name: "Bramble: A volume has had no backup for two days"
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_overdue,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_overdue,#1:now-2h)>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "Run `bramble backup now`."
              manual_close: 'YES'
        - uuid: 'd7944784529744339f85e418d6a6a0b2'
          name: 'Bramble: Finding backup_unproven'
          type: DEPENDENT
          key: 'bramble.finding.backup_unproven'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="backup_unproven"}', function, count]
          triggers:
            - uuid: '17fe40b6dee64811ab0ffa83d1061d99'
              name: "Bramble: A trial restore has failed, or is overdue"
              expression: 'min(/Bramble by HTTP/bramble.finding.backup_unproven,2h)>0 and last(/Bramble by HTTP/bramble.finding.backup_unproven,#1:now-2h)>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "Run `bramble backup test`."
              manual_close: 'YES'
        - uuid: '1789f1957dd542a6b6f4300f34e4e405'
          name: 'Bramble: Finding files_not_saved'
          type: DEPENDENT
          key: 'bramble.finding.files_not_saved'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="files_not_saved"}', function, count]
          triggers:
            - uuid: 'a5cb01c08ccd47fdb9dfc67b6ec22ca4'
              name: "Bramble: Files outside of volumes have no backup"
              expression: 'min(/Bramble by HTTP/bramble.finding.files_not_saved,1d)>0 and last(/Bramble by HTTP/bramble.finding.files_not_saved,#1:now-1d)>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "`bramble status` names them, and says what to do."
              manual_close: 'YES'
        - uuid: '4c1a4b16207d470bad35327b24709dce'
          name: 'Bramble: Finding swarm_down'
          type: DEPENDENT
          key: 'bramble.finding.swarm_down'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="swarm_down"}', function, count]
          triggers:
            - uuid: '9b5c7e638f7d4430bc80881e65b58fcd'
              name: "Bramble: No manager of Swarm works"
              expression: 'min(/Bramble by HTTP/bramble.finding.swarm_down,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.swarm_down,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "Docker must run on most managers."
              manual_close: 'YES'
        - uuid: '36a684b9ee274f50b6e6fa83c9f289e1'
          name: 'Bramble: Finding swarm_degraded'
          type: DEPENDENT
          key: 'bramble.finding.swarm_degraded'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="swarm_degraded"}', function, count]
          triggers:
            - uuid: '5dd9c8b80995405691f68f661ecffd28'
              name: "Bramble: Swarm lacks a machine or a manager"
              expression: 'min(/Bramble by HTTP/bramble.finding.swarm_degraded,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.swarm_degraded,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: availability}]
              priority: AVERAGE
              description: "`bramble status` says what to do."
              manual_close: 'YES'
        - uuid: 'fce585c070f04c3b9a89beba3e8b0d48'
          name: 'Bramble: Finding service_down'
          type: DEPENDENT
          key: 'bramble.finding.service_down'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="service_down"}', function, count]
          triggers:
            - uuid: '92029ce0425b4421a85aa3aa4e038771'
              name: "Bramble: A service lacks replicas"
              expression: 'min(/Bramble by HTTP/bramble.finding.service_down,{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.service_down,#1:now-{$BRAMBLE.DELAY.SHORT})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "`bramble status` names it."
              manual_close: 'YES'
        - uuid: '1e0e25dd137b4535807c54d5c2d5581f'
          name: 'Bramble: Finding deployment_failed'
          type: DEPENDENT
          key: 'bramble.finding.deployment_failed'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="deployment_failed"}', function, count]
          triggers:
            - uuid: '7c462cda327a4a048e5f00064a6e118d'
              name: "Bramble: An update of a service or a job has failed"
              expression: 'min(/Bramble by HTTP/bramble.finding.deployment_failed,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.deployment_failed,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: notice}]
              priority: WARNING
              description: "`bramble status` names it."
              manual_close: 'YES'
        - uuid: 'fc9c7f12c2f74e2f93788ad80479f6f9'
          name: 'Bramble: Finding volume_local'
          type: DEPENDENT
          key: 'bramble.finding.volume_local'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="volume_local"}', function, count]
          triggers:
            - uuid: '56edbb4827994b4e8005a6b41c8e2ef9'
              name: "Bramble: A service keeps files outside of Bramble"
              expression: 'min(/Bramble by HTTP/bramble.finding.volume_local,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.volume_local,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: notice}]
              priority: AVERAGE
              description: "`bramble status` says how to move them in."
              manual_close: 'YES'
        - uuid: 'f526b2db798941f59ab4fe24e41e31d4'
          name: 'Bramble: Finding address_down'
          type: DEPENDENT
          key: 'bramble.finding.address_down'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="address_down"}', function, count]
          triggers:
            - uuid: '678935e81eec4e2d9cff122a9f9820e0'
              name: "Bramble: The virtual address does not work"
              expression: 'min(/Bramble by HTTP/bramble.finding.address_down,{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.address_down,#1:now-{$BRAMBLE.DELAY.LONG})>0'
              tags: [{tag: scope, value: availability}]
              priority: HIGH
              description: "`bramble status` says why."
              manual_close: 'YES'
        - uuid: '04e05d49b4fe4a18a0f2051170f1bfe4'
          name: 'Bramble: Finding blackouts'
          type: DEPENDENT
          key: 'bramble.finding.blackouts'
          tags: [{tag: component, value: health}]
          delay: '0'
          history: '7d'
          trends: '0'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_finding{name="blackouts"}', function, count]
          triggers:
            - uuid: '9d04283f0b70455baff349601bb94a6c'
              name: "Bramble: The nodes lose power together again and again"
              expression: 'last(/Bramble by HTTP/bramble.finding.blackouts)>0'
              tags: [{tag: scope, value: availability}]
              priority: AVERAGE
              description: "Check what they share: socket, power strip and power supply."
              manual_close: 'YES'
        # generated:end
        - uuid: '02ab892383db4aab8302b019725110b0'
          name: 'Bramble: Room for more data'
          type: DEPENDENT
          key: 'bramble.data_available_bytes'
          tags: [{tag: component, value: space}]
          delay: '0'
          history: '7d'
          units: 'B'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_PATTERN
              parameters: ['bramble_data_available_bytes', value, '']
              error_handler: DISCARD_VALUE
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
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
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: wear}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: space}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: space}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: space}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: wear}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: wear}, {tag: node, value: '{#NODE}'}]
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
              tags: [{tag: component, value: wear}, {tag: node, value: '{#NODE}'}]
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
            # generated:begin
            - uuid: '52cce7ca30b54153b60f10bf1f25ef5d'
              name: 'Node {#NODE}: Finding changes_stuck'
              type: DEPENDENT
              key: 'bramble.finding.changes_stuck[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="changes_stuck",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'c1304c0b95454020982c067226f67267'
                  name: "Bramble: {#NODE} does not commit its changes"
                  expression: 'min(/Bramble by HTTP/bramble.finding.changes_stuck[{#NODE}],{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.changes_stuck[{#NODE}],#1:now-{$BRAMBLE.DELAY.SHORT})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: HIGH
                  description: "Programs there wait. Run `bramble status`."
                  manual_close: 'YES'
            - uuid: 'cc8ef7fe90a041efb3c45c6d0631c3c2'
              name: 'Node {#NODE}: Finding node_away'
              type: DEPENDENT
              key: 'bramble.finding.node_away[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="node_away",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'bd8d2b90e62f4a8a9f270fb392c9e443'
                  name: "Bramble: {#NODE} is away"
                  expression: 'min(/Bramble by HTTP/bramble.finding.node_away[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.node_away[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine."
                  manual_close: 'YES'
            - uuid: '20151fc313204dc0863e498b3b257000'
              name: 'Node {#NODE}: Finding node_slow'
              type: DEPENDENT
              key: 'bramble.finding.node_slow[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="node_slow",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '0bee7ee4f8ed45fc83d25923a09484df'
                  name: "Bramble: {#NODE} does not keep up with the other nodes"
                  expression: 'min(/Bramble by HTTP/bramble.finding.node_slow[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.node_slow[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "`bramble status` says what to check."
                  manual_close: 'YES'
            - uuid: '628878cb06ff4838bbf7b47752e66959'
              name: 'Node {#NODE}: Finding link_down'
              type: DEPENDENT
              key: 'bramble.finding.link_down[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="link_down",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'e1279a7c957b47b4848f260b156eb398'
                  name: "Bramble: {#NODE} does not reach another node"
                  expression: 'min(/Bramble by HTTP/bramble.finding.link_down[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.link_down[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "`bramble status` says what to check."
                  manual_close: 'YES'
            - uuid: 'cc2afaba7c6541cf9059ccdc2b89e10a'
              name: 'Node {#NODE}: Finding not_mounted'
              type: DEPENDENT
              key: 'bramble.finding.not_mounted[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="not_mounted",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '1facfcdea17e4016a5088e1aba637fee'
                  name: "Bramble: The filesystem is not mounted on {#NODE}"
                  expression: 'min(/Bramble by HTTP/bramble.finding.not_mounted[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.not_mounted[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "`journalctl -u bramble` on that node says why."
                  manual_close: 'YES'
            - uuid: '69b01cb7303e4adb9795210bba3f8f60'
              name: 'Node {#NODE}: Finding containers_cut_off'
              type: DEPENDENT
              key: 'bramble.finding.containers_cut_off[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="containers_cut_off",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '7d671451a1c74424a2eb1283a34ab0b0'
                  name: "Bramble: Programs on {#NODE} cannot use their files"
                  expression: 'min(/Bramble by HTTP/bramble.finding.containers_cut_off[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.containers_cut_off[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "Restart them. `bramble status` names them."
                  manual_close: 'YES'
            - uuid: '69120975ef9f4e59820fbe266b69aca2'
              name: 'Node {#NODE}: Finding mount_ended'
              type: DEPENDENT
              key: 'bramble.finding.mount_ended[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="mount_ended",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: '27d62f2c63f74ce0af13c0dc8c5eab7b'
                  name: "Bramble: {#NODE} has lost its session, and has mounted again"
                  expression: 'last(/Bramble by HTTP/bramble.finding.mount_ended[{#NODE}])>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Run `bramble events`. Repeat the jobs that have ended."
                  manual_close: 'YES'
            - uuid: '415faf45154149408cffa52ebe456198'
              name: 'Node {#NODE}: Finding volume_shadowed'
              type: DEPENDENT
              key: 'bramble.finding.volume_shadowed[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="volume_shadowed",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'ccc495e04b204077b4cedad4e9d29fdd'
                  name: "Bramble: A local volume on {#NODE} hides a volume of the cluster"
                  expression: 'min(/Bramble by HTTP/bramble.finding.volume_shadowed[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.volume_shadowed[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: notice}]
                  priority: AVERAGE
                  description: "Run `bramble status` on that node."
                  manual_close: 'YES'
            - uuid: '5252520ac8284dd1a25052b3d0843a29'
              name: 'Node {#NODE}: Finding device_failed'
              type: DEPENDENT
              key: 'bramble.finding.device_failed[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_failed",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '6dd3ee324b8c4e8583e21572ad51718c'
                  name: "Bramble: The device of {#NODE} has failed"
                  expression: 'min(/Bramble by HTTP/bramble.finding.device_failed[{#NODE}],{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.device_failed[{#NODE}],#1:now-{$BRAMBLE.DELAY.SHORT})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "Plug it in again, or replace it with `bramble bootstrap --disk DEVICE`."
                  manual_close: 'YES'
            - uuid: '34863ceaa6d240f7ae91760bdecd47b3'
              name: 'Node {#NODE}: Finding store_in_memory'
              type: DEPENDENT
              key: 'bramble.finding.store_in_memory[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="store_in_memory",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '383f9e32b3b4435691043fc113dcf14b'
                  name: "Bramble: The store of {#NODE} lies in memory"
                  expression: 'min(/Bramble by HTTP/bramble.finding.store_in_memory[{#NODE}],{$BRAMBLE.DELAY.SHORT})>0 and last(/Bramble by HTTP/bramble.finding.store_in_memory[{#NODE}],#1:now-{$BRAMBLE.DELAY.SHORT})>0'
                  tags: [{tag: scope, value: notice}]
                  priority: HIGH
                  description: "A power cut loses its synced data. Run `bramble status`."
                  manual_close: 'YES'
            - uuid: 'c9d9b8227c264af397636aefef33e3db'
              name: 'Node {#NODE}: Finding node_unstable'
              type: DEPENDENT
              key: 'bramble.finding.node_unstable[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="node_unstable",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: '1f233d84e4be4309b1c1346bdf627600'
                  name: "Bramble: {#NODE} fails again and again"
                  expression: 'last(/Bramble by HTTP/bramble.finding.node_unstable[{#NODE}])>0'
                  tags: [{tag: scope, value: availability}]
                  priority: WARNING
                  description: "Check its power supply and its cable. `bramble events` lists the failures."
                  manual_close: 'YES'
            - uuid: 'a17a76cd0edf4adb8315069174b8f8a9'
              name: 'Node {#NODE}: Finding filesystem_errors'
              type: DEPENDENT
              key: 'bramble.finding.filesystem_errors[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="filesystem_errors",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: '94df0533ea4a4f7f9403e31b8b629c69'
                  name: "Bramble: ext4 has recorded errors on the device of {#NODE}"
                  expression: 'last(/Bramble by HTTP/bramble.finding.filesystem_errors[{#NODE}])>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Run `bramble status`. The device may be failing."
                  manual_close: 'YES'
            - uuid: '4b0b0b88d647409d8e0a40d776bbb5e2'
              name: 'Node {#NODE}: Finding low_voltage'
              type: DEPENDENT
              key: 'bramble.finding.low_voltage[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
                  name: "Bramble: The voltage of {#NODE} was too low"
                  expression: 'last(/Bramble by HTTP/bramble.finding.low_voltage[{#NODE}])>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Use the official power supply, or give the disk a powered hub."
                  manual_close: 'YES'
            - uuid: 'e59204a04eaf4e4486eac228c0e972a3'
              name: 'Node {#NODE}: Finding clock_differs'
              type: DEPENDENT
              key: 'bramble.finding.clock_differs[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="clock_differs",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '0cd8648dabb94c2c8e896a302bda4ccd'
                  name: "Bramble: The clock of {#NODE} differs from the others"
                  expression: 'min(/Bramble by HTTP/bramble.finding.clock_differs[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.clock_differs[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Check the time with `timedatectl`."
                  manual_close: 'YES'
            - uuid: '2aed3d946c834a368e1bddb4c26b1866'
              name: 'Node {#NODE}: Finding device_full'
              type: DEPENDENT
              key: 'bramble.finding.device_full[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_full",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'a40569ac66e042038044c0c51279f5bf'
                  name: "Bramble: The device of {#NODE} will soon be full"
                  expression: 'min(/Bramble by HTTP/bramble.finding.device_full[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.device_full[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: capacity}]
                  priority: WARNING
                  description: "Run `bramble df` to see what fills it."
                  manual_close: 'YES'
            - uuid: 'fcb2f52920bf4e108551960dc655fe60'
              name: 'Node {#NODE}: Finding damage_repeated'
              type: DEPENDENT
              key: 'bramble.finding.damage_repeated[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
                  name: "Bramble: {#NODE} has repaired damage again"
                  expression: 'last(/Bramble by HTTP/bramble.finding.damage_repeated[{#NODE}])>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Order a new device, and run `bramble scrub --now`."
                  manual_close: 'YES'
            - uuid: '908d5173adf04e73a40b9717db4c8706'
              name: 'Node {#NODE}: Finding device_slow'
              type: DEPENDENT
              key: 'bramble.finding.device_slow[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="device_slow",subject="{#NODE}"}', function, count]
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
              trigger_prototypes:
                - uuid: 'f375f304481d43f8b3adf7f7580306ea'
                  name: "Bramble: The device of {#NODE} is slow"
                  expression: 'last(/Bramble by HTTP/bramble.finding.device_slow[{#NODE}])>0'
                  tags: [{tag: scope, value: performance}]
                  priority: WARNING
                  description: "Run `bramble top`. If no other program uses the device, order a new one."
                  manual_close: 'YES'
            - uuid: '219715e27c56494db50a50501300b1e3'
              name: 'Node {#NODE}: Finding device_worn'
              type: DEPENDENT
              key: 'bramble.finding.device_worn[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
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
                  name: "Bramble: The device of {#NODE} is worn out"
                  expression: 'last(/Bramble by HTTP/bramble.finding.device_worn[{#NODE}])>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: "Order a new device."
                  manual_close: 'YES'
            - uuid: 'c5b9c95c61ff49c887e15decc177952e'
              name: 'Node {#NODE}: Finding chunks_damaged'
              type: DEPENDENT
              key: 'bramble.finding.chunks_damaged[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="chunks_damaged",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '824e873743ba4138a8ff594f38dcf7ce'
                  name: "Bramble: {#NODE} cannot repair damaged chunks"
                  expression: 'min(/Bramble by HTTP/bramble.finding.chunks_damaged[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.chunks_damaged[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: HIGH
                  description: "The device is full, or no node that answers has a good copy."
                  manual_close: 'YES'
            - uuid: 'a54052a4937048b99e9eba6a5959951c'
              name: 'Node {#NODE}: Finding files_damaged'
              type: DEPENDENT
              key: 'bramble.finding.files_damaged[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="files_damaged",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '992d3bd0b49e48a3a5161abbebd253ae'
                  name: "Bramble: {#NODE} has found files without a good copy"
                  expression: 'min(/Bramble by HTTP/bramble.finding.files_damaged[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.files_damaged[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: HIGH
                  description: "Restore them from a backup. `bramble status` says how to find them."
                  manual_close: 'YES'
            - uuid: 'ef2c4196d67845a89f7c55f30e7ac1ca'
              name: 'Node {#NODE}: Finding docker_down'
              type: DEPENDENT
              key: 'bramble.finding.docker_down[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="docker_down",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: 'baa4ad99836f40ef84ed68c48d497591'
                  name: "Bramble: Docker does not work on {#NODE}"
                  expression: 'min(/Bramble by HTTP/bramble.finding.docker_down[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.docker_down[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "Run `systemctl restart docker` there."
                  manual_close: 'YES'
            - uuid: '9e07bc26a1964657a2efdb0501ca0c8d'
              name: 'Node {#NODE}: Finding keepalived_down'
              type: DEPENDENT
              key: 'bramble.finding.keepalived_down[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="keepalived_down",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '91600353e064491aae67404a97ac3861'
                  name: "Bramble: {#NODE} cannot take the virtual address"
                  expression: 'min(/Bramble by HTTP/bramble.finding.keepalived_down[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.keepalived_down[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "Run `bramble bootstrap --no-swarm` there."
                  manual_close: 'YES'
            - uuid: '1276102d793343bca912dc57b675943a'
              name: 'Node {#NODE}: Finding kubernetes_failing'
              type: DEPENDENT
              key: 'bramble.finding.kubernetes_failing[{#NODE}]'
              tags: [{tag: component, value: health}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="kubernetes_failing",subject="{#NODE}"}', function, count]
              trigger_prototypes:
                - uuid: '621850006efa49f6b62cf96cf994b820'
                  name: "Bramble: The service for Kubernetes fails on {#NODE}"
                  expression: 'min(/Bramble by HTTP/bramble.finding.kubernetes_failing[{#NODE}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.kubernetes_failing[{#NODE}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: availability}]
                  priority: AVERAGE
                  description: "`bramble status` says why."
                  manual_close: 'YES'
            # generated:end
            - uuid: '84e1bae9efe14f62848130aed92bc4f2'
              name: 'Node {#NODE}: Syncs a second'
              type: DEPENDENT
              key: 'bramble.device_sync_seconds_count.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_sync_seconds_count{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: '938688e0b195457898d2ac9a336e2590'
              name: 'Node {#NODE}: Syncs in progress'
              type: DEPENDENT
              key: 'bramble.device_sync_seconds_sum.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_sync_seconds_sum{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: '0eb79b29a10f41d19993f174c36d864a'
              name: 'Node {#NODE}: Sync time'
              type: CALCULATED
              key: 'bramble.device_sync_seconds.mean[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '{$BRAMBLE.INTERVAL}'
              history: '7d'
              value_type: FLOAT
              units: s
              params: 'avg(//bramble.device_sync_seconds_sum.rate[{#NODE}],{$BRAMBLE.MEAN})/avg(//bramble.device_sync_seconds_count.rate[{#NODE}],{$BRAMBLE.MEAN})'
              preprocessing:
                - {type: CHECK_NOT_SUPPORTED, parameters: [''], error_handler: DISCARD_VALUE}
            - uuid: 'acfe3850d98949fb9139feffad182f72'
              name: 'Node {#NODE}: Requests a second'
              type: DEPENDENT
              key: 'bramble.request_seconds_count.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_request_seconds_count{node="{#NODE}",call=~"lookup|change|open|close|read|write|fsync"}', function, sum]
                  error_handler: DISCARD_VALUE
                - {type: NOT_MATCHES_REGEX, parameters: ['^0$'], error_handler: DISCARD_VALUE}
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: '1687b8c5453643b281be14a323413a00'
              name: 'Node {#NODE}: Requests in progress'
              type: DEPENDENT
              key: 'bramble.request_seconds_sum.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_request_seconds_sum{node="{#NODE}",call=~"lookup|change|open|close|read|write|fsync"}', function, sum]
                  error_handler: DISCARD_VALUE
                - {type: NOT_MATCHES_REGEX, parameters: ['^0$'], error_handler: DISCARD_VALUE}
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: '9833a08b344146f1a4c3afe94b994d0a'
              name: 'Node {#NODE}: Request time'
              type: CALCULATED
              key: 'bramble.request_seconds.mean[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '{$BRAMBLE.INTERVAL}'
              history: '7d'
              value_type: FLOAT
              units: s
              params: 'avg(//bramble.request_seconds_sum.rate[{#NODE}],{$BRAMBLE.MEAN})/avg(//bramble.request_seconds_count.rate[{#NODE}],{$BRAMBLE.MEAN})'
              preprocessing:
                - {type: CHECK_NOT_SUPPORTED, parameters: [''], error_handler: DISCARD_VALUE}
            - uuid: 'd8ea3decbf7d4fb9b858850d4436cfd6'
              name: 'Node {#NODE}: Syncs of programs a second'
              type: DEPENDENT
              key: 'bramble.program_sync_seconds_count.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_syncs_total{node="{#NODE}"}', function, sum]
                  error_handler: DISCARD_VALUE
                - {type: NOT_MATCHES_REGEX, parameters: ['^0$'], error_handler: DISCARD_VALUE}
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: 'abd997c10a9e4c7b9fae0dfd25c0d646'
              name: 'Node {#NODE}: Syncs of programs in progress'
              type: DEPENDENT
              key: 'bramble.program_sync_seconds_sum.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_sync_seconds_total{node="{#NODE}"}', function, sum]
                  error_handler: DISCARD_VALUE
                - {type: NOT_MATCHES_REGEX, parameters: ['^0$'], error_handler: DISCARD_VALUE}
                - {type: CHANGE_PER_SECOND, parameters: ['']}
            - uuid: 'ed94c8d013b740fa88b23a0b090ccc67'
              name: 'Node {#NODE}: Sync time of programs'
              type: CALCULATED
              key: 'bramble.program_sync_seconds.mean[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '{$BRAMBLE.INTERVAL}'
              history: '7d'
              value_type: FLOAT
              units: s
              params: 'avg(//bramble.program_sync_seconds_sum.rate[{#NODE}],{$BRAMBLE.MEAN})/avg(//bramble.program_sync_seconds_count.rate[{#NODE}],{$BRAMBLE.MEAN})'
              preprocessing:
                - {type: CHECK_NOT_SUPPORTED, parameters: [''], error_handler: DISCARD_VALUE}
            - uuid: 'df24f60d819e4693be9ca58ac0d3e4d9'
              name: 'Node {#NODE}: Device busy'
              type: DEPENDENT
              key: 'bramble.device_busy_seconds_total.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: '%'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_busy_seconds_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: MULTIPLIER, parameters: ['100']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: 'db939847fd41460f91e5e89eab9e9fdf'
              name: 'Node {#NODE}: Write rate of Bramble'
              type: DEPENDENT
              key: 'bramble.device_own_written_bytes_total.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: 'Bps'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_own_written_bytes_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: '2ea6c3ef9c1342298e4387e07aeee755'
              name: 'Node {#NODE}: Write rate of other programs'
              type: DEPENDENT
              key: 'bramble.device_others_written_bytes_total.rate[{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: 'Bps'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_others_written_bytes_total{node="{#NODE}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: 'c98a89ad12f34c9cb12949828f10a6fb'
              name: 'Node {#NODE}: Space of Bramble'
              type: DEPENDENT
              key: 'bramble.device_used_bytes.own[{#NODE}]'
              tags: [{tag: component, value: space}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              units: 'B'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_used_bytes{node="{#NODE}",part=~"files|snapshots|internal"}', function, sum]
                  error_handler: DISCARD_VALUE
                - {type: NOT_MATCHES_REGEX, parameters: ['^0$'], error_handler: DISCARD_VALUE}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            - uuid: '75b0f0056dd64149997935f099d9e4b9'
              name: 'Node {#NODE}: Space of other programs'
              type: DEPENDENT
              key: 'bramble.device_used_bytes.others[{#NODE}]'
              tags: [{tag: component, value: space}, {tag: node, value: '{#NODE}'}]
              delay: '0'
              history: '7d'
              units: 'B'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_device_used_bytes{node="{#NODE}",part="other_programs"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
          graph_prototypes:
            - uuid: '1236753821274e4c9605f983e668fc67'
              name: 'Node {#NODE}: Waiting times'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.device_sync_seconds.mean[{#NODE}]'}
                - sortorder: '1'
                  color: 'E08A1E'
                  item: {host: Bramble by HTTP, key: 'bramble.program_sync_seconds.mean[{#NODE}]'}
                - sortorder: '2'
                  color: '1A9E96'
                  item: {host: Bramble by HTTP, key: 'bramble.request_seconds.mean[{#NODE}]'}
            - uuid: '005c69003ade470fadb63a824e0ca86b'
              name: 'Node {#NODE}: Writes'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.device_own_written_bytes_total.rate[{#NODE}]'}
                - sortorder: '1'
                  color: 'E08A1E'
                  item: {host: Bramble by HTTP, key: 'bramble.device_others_written_bytes_total.rate[{#NODE}]'}
            - uuid: 'fc8c101971ab4b86a9ba3a5c4735e552'
              name: 'Node {#NODE}: Owners of the space'
              type: STACKED
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.device_used_bytes.own[{#NODE}]'}
                - sortorder: '1'
                  color: 'E08A1E'
                  item: {host: Bramble by HTTP, key: 'bramble.device_used_bytes.others[{#NODE}]'}
                - sortorder: '2'
                  color: 'CCCCCC'
                  item: {host: Bramble by HTTP, key: 'bramble.device_available_bytes[{#NODE}]'}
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
              tags: [{tag: scope, value: capacity}]
              priority: HIGH
              description: It will soon take no more data. `bramble df` shows what fills it.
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
              tags: [{tag: component, value: space}, {tag: volume, value: '{#VOLUME}'}]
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
              tags: [{tag: component, value: space}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              units: B
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_limit_bytes{volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
            # generated:begin
            - uuid: '59e38e9ba3844328a34e8b81c2bd8325'
              name: 'Volume {#VOLUME}: Finding volume_full'
              type: DEPENDENT
              key: 'bramble.finding.volume_full[{#VOLUME}]'
              tags: [{tag: component, value: health}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding{name="volume_full",subject="{#VOLUME}"}', function, count]
              trigger_prototypes:
                - uuid: 'ace37db48cd84a659b7697df5b95f119'
                  name: "Bramble: Volume {#VOLUME} is nearly full"
                  expression: 'min(/Bramble by HTTP/bramble.finding.volume_full[{#VOLUME}],{$BRAMBLE.DELAY.LONG})>0 and last(/Bramble by HTTP/bramble.finding.volume_full[{#VOLUME}],#1:now-{$BRAMBLE.DELAY.LONG})>0'
                  tags: [{tag: scope, value: capacity}]
                  priority: WARNING
                  description: "Delete files in it, or raise its limit with `bramble volume set`."
                  manual_close: 'YES'
            # generated:end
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
        # A sum over the nodes would jump whenever one of them does not answer.
        - uuid: '4ac257c57120430f865f1dd787aa0ed9'
          name: Load of volumes
          type: DEPENDENT
          key: bramble.loads
          delay: '0'
          lifetime: '7d'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_TO_JSON
              parameters: [bramble_volume_syncs_total]
            - type: JAVASCRIPT
              parameters:
                - |
                  return JSON.stringify(JSON.parse(value).map(function (sample) {
                    return {'{#NODE}': sample.labels.node, '{#VOLUME}': sample.labels.volume};
                  }));
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
          item_prototypes:
            - uuid: 'fd5bae3676d54406acf45e648a2eb9f7'
              name: 'Volume {#VOLUME} on {#NODE}: Syncs a second'
              type: DEPENDENT
              key: 'bramble.volume_syncs_total.rate["{#VOLUME}",{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_syncs_total{node="{#NODE}",volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: '3f1521bb807e4fd3bf55152a00546367'
              name: 'Volume {#VOLUME} on {#NODE}: Write rate'
              type: DEPENDENT
              key: 'bramble.volume_written_bytes_total.rate["{#VOLUME}",{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: 'Bps'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_written_bytes_total{node="{#NODE}",volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: '0919fbfb31234f8b88e5125cf0bda2d7'
              name: 'Volume {#VOLUME} on {#NODE}: Read rate'
              type: DEPENDENT
              key: 'bramble.volume_read_bytes_total.rate["{#VOLUME}",{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: 'Bps'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_read_bytes_total{node="{#NODE}",volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
            - uuid: '822f78aedcdc4e8fada669b687c50869'
              name: 'Volume {#VOLUME} on {#NODE}: Waiting'
              type: DEPENDENT
              key: 'bramble.volume_wait_seconds_total.rate["{#VOLUME}",{#NODE}]'
              tags: [{tag: component, value: load}, {tag: node, value: '{#NODE}'}, {tag: volume, value: '{#VOLUME}'}]
              delay: '0'
              history: '7d'
              value_type: FLOAT
              units: '%'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_volume_wait_seconds_total{node="{#NODE}",volume="{#VOLUME}"}', value, '']
                  error_handler: DISCARD_VALUE
                - {type: CHANGE_PER_SECOND, parameters: ['']}
                - {type: MULTIPLIER, parameters: ['100']}
                - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['5m']}
          graph_prototypes:
            - uuid: '10a7f2d884aa4ff4bf0d05e23c02e59f'
              name: 'Volume {#VOLUME} on {#NODE}: Load'
              ymin_type_1: FIXED
              graph_items:
                - sortorder: '0'
                  color: '8A63CF'
                  item: {host: Bramble by HTTP, key: 'bramble.volume_syncs_total.rate["{#VOLUME}",{#NODE}]'}
                - sortorder: '1'
                  color: 'E08A1E'
                  yaxisside: RIGHT
                  item: {host: Bramble by HTTP, key: 'bramble.volume_written_bytes_total.rate["{#VOLUME}",{#NODE}]'}
        # The last rules cover each finding that has no trigger above, also one of a newer Bramble.
        - uuid: 'f85b785512fe46859de7fda470fe2b9f'
          name: Other findings
          type: DEPENDENT
          key: bramble.findings
          delay: '0'
          lifetime: '1d'
          master_item: {key: bramble.metrics}
          preprocessing:
            - type: PROMETHEUS_TO_JSON
              parameters: [bramble_finding_urgency]
            - type: JAVASCRIPT
              parameters:
                - |
                  var covered = [
                    // generated:begin
                    'no_quorum', 'second_cluster', 'no_space', 'data_unreachable', 'changes_stuck',
                    'node_away', 'node_slow', 'link_down', 'not_mounted', 'containers_cut_off',
                    'mount_ended', 'volume_shadowed', 'device_failed', 'store_in_memory', 'node_unstable',
                    'filesystem_errors', 'low_voltage', 'clock_differs', 'device_full', 'volume_full',
                    'snapshots_given_up', 'damage_repeated', 'device_slow', 'device_worn', 'chunks_damaged',
                    'files_damaged', 'alerts_failing', 'backup_failing', 'backup_overdue', 'backup_unproven',
                    'files_not_saved', 'docker_down', 'swarm_down', 'swarm_degraded', 'service_down',
                    'deployment_failed', 'volume_local', 'address_down', 'keepalived_down', 'kubernetes_failing',
                    'blackouts'
                    // generated:end
                  ];
                  return JSON.stringify(JSON.parse(value).filter(function (sample) {
                    return covered.indexOf(sample.labels.name) < 0;
                  }).map(function (sample) {
                    return {'{#FINDING}': sample.labels.name, '{#SUBJECT}': sample.labels.subject};
                  }));
            - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}
          item_prototypes:
            - uuid: 'ca9d9875c94343efa3ccb4d5f9d7b5af'
              name: 'Bramble: Finding {#FINDING} {#SUBJECT}'
              type: DEPENDENT
              key: 'bramble.finding_urgency[{#FINDING},"{#SUBJECT}"]'
              tags: [{tag: component, value: health}]
              delay: '0'
              history: '7d'
              trends: '0'
              master_item: {key: bramble.metrics}
              preprocessing:
                - type: PROMETHEUS_PATTERN
                  parameters: ['bramble_finding_urgency{name="{#FINDING}",subject="{#SUBJECT}"}', value, '']
                  error_handler: CUSTOM_VALUE
                  error_handler_params: '0'
              trigger_prototypes:
                - uuid: 'f903deb14116484ea3f38e298e25a3d8'
                  name: 'Bramble: A finding lasts: {#FINDING} {#SUBJECT}'
                  expression: 'min(/Bramble by HTTP/bramble.finding_urgency[{#FINDING},"{#SUBJECT}"],{$BRAMBLE.DELAY.OTHER})>0 and last(/Bramble by HTTP/bramble.finding_urgency[{#FINDING},"{#SUBJECT}"],#1:now-{$BRAMBLE.DELAY.OTHER})>0'
                  tags: [{tag: scope, value: notice}]
                  priority: WARNING
                  description: Run `bramble status`.
                  manual_close: 'YES'
                - uuid: '384aa768833f4d8b978bb02d15225aef'
                  name: 'Bramble: An urgent finding lasts: {#FINDING} {#SUBJECT}'
                  expression: 'min(/Bramble by HTTP/bramble.finding_urgency[{#FINDING},"{#SUBJECT}"],{$BRAMBLE.DELAY.LONG})>1 and last(/Bramble by HTTP/bramble.finding_urgency[{#FINDING},"{#SUBJECT}"],#1:now-{$BRAMBLE.DELAY.LONG})>1'
                  tags: [{tag: scope, value: notice}]
                  priority: HIGH
                  description: Run `bramble status`.
                  manual_close: 'YES'
      dashboards:
        - uuid: 'b999a7c3bcc5435b8c8e277e18b7b6e1'
          name: Bramble
          auto_start: 'NO'
          pages:
            - name: Why is it slow?
              widgets:
                - type: ITEM
                  name: Status
                  x: '0'
                  'y': '0'
                  width: '12'
                  height: '2'
                  fields:
                    - {type: ITEM, name: itemid, value: {host: Bramble by HTTP, key: bramble.urgency}}
                    - {type: INTEGER, name: show, value: '2'}
                    - {type: INTEGER, name: adv_conf, value: '1'}
                    - {type: INTEGER, name: decimal_places, value: '0'}
                - type: ITEM
                  name: Nodes that may fail
                  x: '12'
                  'y': '0'
                  width: '12'
                  height: '2'
                  fields:
                    - {type: ITEM, name: itemid, value: {host: Bramble by HTTP, key: bramble.nodes_may_fail}}
                    - {type: INTEGER, name: show, value: '2'}
                    - {type: INTEGER, name: adv_conf, value: '1'}
                    - {type: INTEGER, name: decimal_places, value: '0'}
                - type: GRAPH_PROTOTYPE
                  name: Waiting times
                  x: '0'
                  'y': '2'
                  width: '24'
                  height: '5'
                  fields:
                    - {type: GRAPH_PROTOTYPE, name: graphid, value: {host: Bramble by HTTP, name: 'Node {#NODE}: Waiting times'}}
                    - {type: INTEGER, name: columns, value: '3'}
                    - {type: INTEGER, name: rows, value: '1'}
                - type: GRAPH_PROTOTYPE
                  name: Writes
                  x: '0'
                  'y': '7'
                  width: '24'
                  height: '5'
                  fields:
                    - {type: GRAPH_PROTOTYPE, name: graphid, value: {host: Bramble by HTTP, name: 'Node {#NODE}: Writes'}}
                    - {type: INTEGER, name: columns, value: '3'}
                    - {type: INTEGER, name: rows, value: '1'}
                - type: GRAPH_PROTOTYPE
                  name: Volumes
                  x: '0'
                  'y': '12'
                  width: '24'
                  height: '15'
                  fields:
                    - {type: GRAPH_PROTOTYPE, name: graphid, value: {host: Bramble by HTTP, name: 'Volume {#VOLUME} on {#NODE}: Load'}}
                    - {type: INTEGER, name: columns, value: '3'}
                    - {type: INTEGER, name: rows, value: '3'}
            - name: What fills it?
              widgets:
                - type: ITEM
                  name: File data
                  x: '0'
                  'y': '0'
                  width: '12'
                  height: '2'
                  fields:
                    - {type: ITEM, name: itemid, value: {host: Bramble by HTTP, key: bramble.data_bytes}}
                    - {type: INTEGER, name: show, value: '2'}
                - type: ITEM
                  name: Room for more data
                  x: '12'
                  'y': '0'
                  width: '12'
                  height: '2'
                  fields:
                    - {type: ITEM, name: itemid, value: {host: Bramble by HTTP, key: bramble.data_available_bytes}}
                    - {type: INTEGER, name: show, value: '2'}
                - type: GRAPH_PROTOTYPE
                  name: Devices
                  x: '0'
                  'y': '2'
                  width: '24'
                  height: '5'
                  fields:
                    - {type: GRAPH_PROTOTYPE, name: graphid, value: {host: Bramble by HTTP, name: 'Node {#NODE}: Owners of the space'}}
                    - {type: INTEGER, name: columns, value: '3'}
                    - {type: INTEGER, name: rows, value: '1'}
                - type: GRAPH_PROTOTYPE
                  name: Volumes
                  x: '0'
                  'y': '7'
                  width: '24'
                  height: '15'
                  fields:
                    - {type: GRAPH_PROTOTYPE, name: graphid, value: {host: Bramble by HTTP, name: 'Volume {#VOLUME}: Space'}}
                    - {type: INTEGER, name: columns, value: '3'}
                    - {type: INTEGER, name: rows, value: '3'}
