# Input of `promtool test rules`: one sample a minute, and the alerts that must fire.
rule_files: [../../examples/prometheus-alerts.yml]
tests:
  - name: a busy rank with aborts, a restart and a short quarantine raises nothing
    interval: 1m
    input_series:
      - { series: 'kvpoll_healthy{node="D"}', values: 1x5 0 1x20 }
      - { series: 'kvpoll_pages_quarantined{node="D"}', values: 0x5 40x2 0x20 }
      - { series: 'kvpoll_peer_paths{node="D",way="reads"}', values: 8x27 }
      - { series: 'kvpoll_peer_paths{node="D",way="tcp"}', values: 0x5 1x1 0x20 }
      - { series: 'kvpoll_transfers_total{node="D",cause="ok"}', values: 0+100x5 0+100x20 }
      - { series: 'kvpoll_transfers_total{node="D",cause="declined"}', values: 0+50x26 }
      - { series: 'kvpoll_transfers_total{node="D",cause="client_left"}', values: 0+50x26 }
      - { series: 'kvpoll_transfers_total{node="D",cause="prefill_lost"}', values: 0+1x26 }
    promql_expr_test:
      - { expr: 'max_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 25m, exp_samples: [] }

  - name: health, path and quarantine
    interval: 1m
    input_series:
      - { series: 'kvpoll_healthy{node="P"}', values: 1x2 0x20 }
      - { series: 'kvpoll_pages_quarantined{node="D"}', values: 0x2 40x20 }
      - { series: 'kvpoll_peer_paths{node="D",way="tcp"}', values: 0x2 1x20 }
    alert_rule_test:
      - eval_time: 9m
        alertname: KvpollSlowPath
        exp_alerts:
          - exp_labels: { severity: warning, node: D, way: tcp }
            exp_annotations: { summary: D has fallen back to tcp; paths in its health has the reason }
      - eval_time: 6m
        alertname: KvpollUnhealthy
        exp_alerts:
          - exp_labels: { severity: critical, node: P }
            exp_annotations: { summary: P cannot finish requests; GET /health on its metrics_port has the reason }
      - eval_time: 9m
        alertname: KvpollPagesQuarantined
        exp_alerts:
          - exp_labels: { severity: warning, node: D }
            exp_annotations: { summary: D keeps 40 pages for a peer that may still write to them }

  - name: every transfer of one rank fails into recomputation
    interval: 1m
    input_series:
      - { series: 'kvpoll_transfers_total{node="D",cause="ok"}', values: 0x20 }
      - { series: 'kvpoll_transfers_total{node="D",cause="never_opened"}', values: _ _ 5+5x18 }
      - { series: 'kvpoll_transfers_total{node="E",cause="ok"}', values: 0+1000x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: KvpollTransfersFailing
        exp_alerts:
          - exp_labels: { severity: critical, node: D }
            exp_annotations: { summary: 100% of the transfers of D fail }

  - name: the first and the second cache of another prompt
    interval: 1m
    input_series:
      - { series: 'kvpoll_transfers_total{node="D",cause="prefill has computed another prompt"}', values: _ _ 1x37 2x20 }
    alert_rule_test:
      - eval_time: 3m
        alertname: KvpollUnexpectedFailure
        exp_alerts: &another_prompt
          - exp_labels: { severity: warning, node: D, cause: prefill has computed another prompt }
            exp_annotations: { summary: "A transfer of D failed: prefill has computed another prompt" }
      - { eval_time: 30m, alertname: KvpollUnexpectedFailure, exp_alerts: [] }
      - { eval_time: 42m, alertname: KvpollUnexpectedFailure, exp_alerts: *another_prompt }

  - name: one pair of a large fleet fails, and another only for a minute
    interval: 1m
    input_series:
      - { series: 'kvpoll_peer_failures{node="D",peer="10.0.0.7:8998"}', values: 0x2 3+10x5 0x10 }
      - { series: 'kvpoll_peer_failures{node="D",peer="10.0.0.8:8998"}', values: 0x5 40 0x12 }
      - { series: 'kvpoll_peer_failures{node="D",peer="other"}', values: 0x18 }
    alert_rule_test:
      - { eval_time: 4m, alertname: KvpollPeerFailing, exp_alerts: [] }
      - eval_time: 6m
        alertname: KvpollPeerFailing
        exp_alerts:
          - exp_labels: { severity: critical, node: D, peer: "10.0.0.7:8998" }
            exp_annotations: { summary: "Every request of D with 10.0.0.7:8998 fails; failing_peers in its health has the cause" }
      - { eval_time: 10m, alertname: KvpollPeerFailing, exp_alerts: [] }
