# Prometheus alert rules for kvpoll. Add this file to `rule_files`; docs/monitoring.md explains each alert.
groups:
  - name: kvpoll
    rules:
      - alert: KvpollUnhealthy
        expr: kvpoll_healthy == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} cannot finish requests; GET /health on its metrics_port has the reason"

      - alert: KvpollPagesQuarantined
        expr: kvpoll_pages_quarantined > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} keeps {{ $value }} pages for a peer that may still write to them"

      - alert: KvpollSlowPath
        expr: kvpoll_peer_paths{way=~"rdma_reads|tcp"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has fallen back to {{ $labels.way }}; paths in its health has the reason"

      # One broken pair in a large fleet stays below the share of KvpollTransfersFailing.
      - alert: KvpollPeerFailing
        expr: kvpoll_peer_failures > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Every request of {{ $labels.node }} with {{ $labels.peer }} fails; failing_peers in its health has the cause"

      # With vLLM's recompute policy, clients get right answers while every transfer fails.
      - alert: KvpollTransfersFailing
        expr: |
          sum without (cause) (
            rate(kvpoll_transfers_total{cause!~"ok|declined|client_left|aborted|aborted_by_decode|released"}[5m])
          )
          / sum without (cause) (rate(kvpoll_transfers_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the transfers of {{ $labels.node }} fail"

      # A series begins with its first failure, which increase() alone would miss.
      - alert: KvpollUnexpectedFailure
        expr: |
          increase(kvpoll_transfers_total{cause=~"internal_error|prefill has computed another prompt"}[15m]) > 0
          or (
            kvpoll_transfers_total{cause=~"internal_error|prefill has computed another prompt"}
            unless kvpoll_transfers_total offset 15m
          )
        labels: { severity: warning }
        annotations:
          summary: "A transfer of {{ $labels.node }} failed: {{ $labels.cause }}"
