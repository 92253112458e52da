# Cases for `promtool test rules`. Each series has one sample a minute.
rule_files: [../../tools/omtools/metrics/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a dead node alerts once, and a silent exporter only if its node lives
    interval: 1m
    input_series:
      - {series: 'openmosix_pool_node_unreachable{job="openmosix", instance="n1", node="n2", state="dead"}', values: 1x9}
      - {series: 'openmosix_pool_node_unreachable{job="openmosix", instance="n3", node="n2", state="dead"}', values: 1x9}
      - {series: 'openmosix_pool_node_unreachable{job="openmosix", instance="n1", node="n4", state="suspect"}', values: 1x9}
      - {series: 'up{job="openmosix", instance="n1"}', values: 1x9}
      - {series: 'up{job="openmosix", instance="n2"}', values: 0x9}
      - {series: 'up{job="openmosix", instance="n4"}', values: 0x9}
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="OpenMosixNodeDead", node="n2"}', value: 1}
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="OpenMosixNodeDead", node="n2"}', value: 1}
          - {labels: '{alertname="OpenMosixExporterDown", instance="n4"}', value: 1}
  - name: losses alert for 15 minutes, and a restart of omdiscd is no loss
    interval: 1m
    input_series:
      - {series: 'openmosix_guests_lost_total{job="openmosix", instance="n1"}', values: 0 0 1x30}
      - {series: 'openmosix_guests_lost_total{job="openmosix", instance="n2"}', values: 4 4 0x30}
      - {series: 'openmosix_guests_killed_total{job="openmosix", instance="n1"}', values: 0 0 1x30}
      - {series: 'openmosix_restarts_total{job="openmosix", instance="n1", outcome="failed"}', values: 0 0 1x30}
      - {series: 'openmosix_restarts_total{job="openmosix", instance="n2", outcome="restored"}', values: 0 0 1x30}
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="OpenMosixGuestLost", instance="n1"}', value: 1}
          - {labels: '{alertname="OpenMosixGuestKilled", instance="n1"}', value: 1}
          - {labels: '{alertname="OpenMosixRestartFailed", instance="n1"}', value: 1}
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples: []
  - name: processes in trouble alert after a while
    interval: 1m
    input_series:
      - {series: 'openmosix_processes{job="openmosix", instance="n1", place="guest", state="frozen"}', values: 1x20}
      - {series: 'openmosix_processes{job="openmosix", instance="n2", place="away", state="stopped"}', values: 1x20}
      - {series: 'openmosix_processes_stalled{job="openmosix", instance="n1"}', values: 1x20}
      - {series: 'openmosix_processes_checkpoint_failing{job="openmosix", instance="n1"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="OpenMosixProcessStuck", instance="n1"}', value: 1}
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OpenMosixProcessStuck", instance="n1"}', value: 1}
          - {labels: '{alertname="OpenMosixProcessStalled", instance="n1"}', value: 1}
          - {labels: '{alertname="OpenMosixCheckpointsFailing", instance="n1"}', value: 1}
  - name: failed moves alert only where they outnumber the others
    interval: 1m
    input_series:
      - {series: 'openmosix_moves_total{job="openmosix", instance="n1", outcome="rolled-back"}', values: 0+1x9}
      - {series: 'openmosix_moves_total{job="openmosix", instance="n1", outcome="arrived"}', values: 0x9}
      - {series: 'openmosix_moves_total{job="openmosix", instance="n2", outcome="rolled-back"}', values: 0+1x9}
      - {series: 'openmosix_moves_total{job="openmosix", instance="n2", outcome="arrived"}', values: 0+5x9}
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="OpenMosixMovesFailing", instance="n1"}', value: 1}
