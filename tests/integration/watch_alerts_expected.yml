# Input of `promtool test rules`: one sample a minute, and the alerts that must fire.
rule_files: [../../examples/prometheus-watch-alerts.yml]
tests:
  - name: a restart of the watcher, an old incident, a short wait, a short slowdown and a leaked room raise nothing
    interval: 1m
    input_series:
      - { series: 'up{job="kvpoll-watch"}', values: 1x5 0 1x20 }
      - { series: 'kvpoll_watch_reading_age_seconds', values: 1x5 stale 60 1x19 }
      - { series: 'kvpoll_watch_recording_ranks{role="decode"}', values: 8x9 0 8x16 }
      - { series: 'kvpoll_watch_finding_age_seconds{harm="likely",kind="stale_read"}', values: 5000+60x26 }
      - { series: 'kvpoll_watch_finding_age_seconds{harm="none",kind="room_recreated"}', values: 10x26 }
      - { series: 'kvpoll_watch_longest_wait_seconds{server="d"}', values: 30x26 }
      - { series: 'kvpoll_watch_slow_seconds{prefill="p",decode="d"}', values: 0+60x3 stale }
      - { series: 'kvpoll_watch_silent_rank_request_age_seconds{server="p"}', values: 900+60x26 }
    promql_expr_test:
      - { expr: 'max_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 25m, exp_samples: [] }

  - name: each fault fires its alert, which clears after it
    interval: 1m
    input_series:
      - { series: 'kvpoll_watch_reading_age_seconds', values: 1x20 }
      - { series: 'kvpoll_watch_finding_age_seconds{harm="possible",kind="pages_exposed"}', values: 0+60x20 }
      - { series: 'kvpoll_watch_finding_age_seconds{harm="none",kind="loop_ended"}', values: 0+60x20 }
      - { series: 'kvpoll_watch_outage{prefill="p",cause="session-failed"}', values: 1x5 stale }
      - { series: 'kvpoll_watch_silent_rank_request_age_seconds{server="p"}', values: 0x5 60+60x15 }
      - { series: 'kvpoll_watch_longest_wait_seconds{server="d"}', values: 60+60x4 stale }
      - { series: 'kvpoll_watch_slow_seconds{prefill="p",decode="d"}', values: 120+60x5 stale }
      - { series: 'kvpoll_watch_hole_age_seconds{kind="gap"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="KvpollWatchWrongKv"}', value: 1 }
          - { labels: '{alertname="KvpollWatchOutage"}', value: 1 }
          - { labels: '{alertname="KvpollWatchSilentRank"}', value: 1 }
          - { labels: '{alertname="KvpollWatchLongWait"}', value: 1 }
          - { labels: '{alertname="KvpollWatchSlowPair"}', value: 1 }
          - { labels: '{alertname="KvpollWatchRuleBroken"}', value: 1 }
          - { labels: '{alertname="KvpollWatchBlind"}', value: 1 }
      - { expr: ALERTS, eval_time: 16m, exp_samples: [] }
    alert_rule_test:
      - eval_time: 2m
        alertname: KvpollWatchOutage
        exp_alerts:
          - exp_labels: { severity: critical, prefill: p, cause: session-failed }
            exp_annotations: { summary: The requests of p get no KV (session-failed); kvpoll validate has the remedy }

  - name: a watcher that was never scraped
    interval: 1m
    promql_expr_test:
      - &down
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{alertname="KvpollWatchDown"}', value: 1 }]

  - name: a watcher that has died
    interval: 1m
    input_series:
      - { series: 'up{job="kvpoll-watch"}', values: 1 0x9 }
      - { series: 'kvpoll_watch_reading_age_seconds', values: 1 stale }
    promql_expr_test: [*down]

  - name: a watcher that is stuck
    interval: 1m
    input_series:
      - { series: 'kvpoll_watch_reading_age_seconds', values: 0+60x9 }
    promql_expr_test: [*down]

  - name: a watcher whose folder stays empty
    interval: 1m
    input_series:
      - { series: 'kvpoll_watch_reading_age_seconds', values: 1x9 }
      - { series: 'kvpoll_watch_recording_ranks{role="decode"}', values: 0x9 }
    promql_expr_test:
      - <<: *down
        exp_samples: [{ labels: '{alertname="KvpollWatchBlind"}', value: 1 }]
