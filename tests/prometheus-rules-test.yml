# For `promtool test rules`. Each series has one value a minute.
rule_files: [../scripts/monitoring/prometheus-rules.yml]
tests:
  - name: two nodes report a dead one, and one alert fires after ten minutes
    interval: 1m
    input_series:
      - {series: 'bramble_finding{job="bramble",instance="a",name="node_away",subject="pi-3"}', values: 1+0x11 stale}
      - {series: 'bramble_finding{job="bramble",instance="b",name="node_away",subject="pi-3"}', values: 1+0x11 stale}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, subject) (ALERTS{alertstate="firing"})', eval_time: 9m}
      - expr: *firing
        eval_time: 10m
        exp_samples: [{labels: '{alertname="BrambleNodeAway",subject="pi-3"}', value: 1}]
      - {expr: *firing, eval_time: 12m}
  - name: an election fires nothing, and a minute without a quorum does
    interval: 1m
    input_series:
      - {series: 'bramble_finding{job="bramble",name="no_quorum"}', values: 1 stale 1 1}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m}
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="BrambleNoQuorum"}', value: 1}]}
  - name: the cluster is unreachable only if no target answers
    interval: 1m
    input_series:
      - {series: 'up{job="bramble",instance="a"}', values: 0+0x30}
      - {series: 'up{job="bramble",instance="b"}', values: 1+0x9 0+0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 19m}
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="BrambleUnreachable"}', value: 1}]}
  - name: a finding without a rule fires after a day, and one with a rule does not fire twice
    interval: 1m
    input_series:
      - {series: 'bramble_finding_urgency{job="bramble",name="node_warning",subject="pi-2"}', values: 1+0x1440 stale}
      - {series: 'bramble_finding_urgency{job="bramble",name="no_quorum"}', values: 2+0x1440}
    promql_expr_test:
      - {expr: *firing, eval_time: 23h59m}
      - expr: *firing
        eval_time: 24h
        exp_samples: [{labels: '{alertname="BrambleOtherFinding",subject="pi-2"}', value: 1}]
      - {expr: *firing, eval_time: 24h1m}
  - name: an urgent finding without a rule fires after ten minutes
    interval: 1m
    input_series:
      - {series: 'bramble_finding_urgency{job="bramble",name="node_warning",subject="pi-2"}', values: 2+0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 10m
        exp_samples: [{labels: '{alertname="BrambleOtherUrgentFinding",subject="pi-2"}', value: 1}]
