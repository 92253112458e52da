# Alert rules for an openMosix pool. Only OpenMosixExporterDown depends on the name of the scrape job, which must begin with "openmosix".
groups:
  - name: openmosix
    rules:
      - alert: OpenMosixNodeDead
        expr: count by (job, node) (openmosix_pool_node_unreachable{state="dead"})
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is dead."
          description: "{{ $value }} node(s) get no answer from {{ $labels.node }}. See mosctl status."

      - alert: OpenMosixExporterDown
        expr: >-
          up{job=~"openmosix.*"} == 0 unless on (job, instance)
          label_replace(count by (job, node) (openmosix_pool_node_unreachable{state="dead"}), "instance", "$1", "node", "(.*)")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} serves no metrics."
          description: "No other node reports it dead. Check metrics_listen and run mosctl doctor on {{ $labels.instance }}."

      - alert: OpenMosixGuestLost
        expr: increase(openmosix_guests_lost_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A process of {{ $labels.instance }} was lost."
          description: "mosctl events on {{ $labels.instance }} names the process and the cause."

      - alert: OpenMosixGuestKilled
        expr: increase(openmosix_guests_killed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} killed a guest whose home or memory was gone."
          description: "mosctl events on {{ $labels.instance }} names the guest and its home."

      - alert: OpenMosixRestartFailed
        expr: increase(openmosix_restarts_total{outcome="failed"}[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A job of {{ $labels.instance }} could not be restarted from its checkpoint."
          description: "See mosctl events and mosctl checkpoints on {{ $labels.instance }}."

      - alert: OpenMosixProcessStuck
        expr: openmosix_processes{state=~"in-doubt|frozen|stored|unreachable"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} process(es) on {{ $labels.instance }} are {{ $labels.state }}."
          description: "They make no progress. See mosps -a on {{ $labels.instance }}."

      - alert: OpenMosixProcessStalled
        expr: openmosix_processes_stalled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} process(es) of {{ $labels.instance }} wait for a node or for somebody to act."
          description: "mosps -a on {{ $labels.instance }} gives the reason and the remedy."

      - alert: OpenMosixCheckpointsFailing
        expr: openmosix_processes_checkpoint_failing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} job(s) of {{ $labels.instance }} get no new checkpoints."
          description: "A failure would lose their work since the last one. mosctl events on {{ $labels.instance }} gives the reason."

      - alert: OpenMosixMovesFailing
        expr: >-
          sum by (job, instance) (increase(openmosix_moves_total{outcome=~"rolled-back|unknown|failed"}[30m])) >= 3
          and sum by (job, instance) (increase(openmosix_moves_total{outcome=~"rolled-back|unknown|failed"}[30m]))
          > sum by (job, instance) (increase(openmosix_moves_total{outcome="arrived"}[30m]))
        labels: {severity: warning}
        annotations:
          summary: "Most moves of {{ $labels.instance }}'s processes fail."
          description: "See mosctl events and mosctl doctor on {{ $labels.instance }}."
