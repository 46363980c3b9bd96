# Prometheus alert rules for `kvpoll validate --follow --metrics`. Add this file to `rule_files`, and name the scrape job
# kvpoll-watch. docs/watch.md explains each alert.
groups:
  - name: kvpoll-watch
    rules:
      - alert: KvpollWatchWrongKv
        expr: kvpoll_watch_finding_age_seconds{harm!="none"} < 900
        labels: { severity: critical }
        annotations:
          summary: "Requests on {{ $labels.server }} may have got wrong KV ({{ $labels.kind }}); kvpoll validate names them"

      - alert: KvpollWatchOutage
        expr: kvpoll_watch_outage == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The requests of {{ $labels.prefill }} get no KV ({{ $labels.cause }}); kvpoll validate has the remedy"

      - alert: KvpollWatchSilentRank
        expr: kvpoll_watch_silent_rank_request_age_seconds < 300
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A rank of {{ $labels.server }} on {{ $labels.host }} has stopped, and requests needed it"

      - alert: KvpollWatchLongWait
        expr: kvpoll_watch_longest_wait_seconds > 120
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A transfer on {{ $labels.server }} hangs, or the server is overloaded"

      - alert: KvpollWatchSlowPair
        expr: kvpoll_watch_slow_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: "The transfers from {{ $labels.prefill }} to {{ $labels.decode }} have been slow for {{ $value | humanizeDuration }}"

      # A client that leaves at the wrong moment leaks one room, which is not worth an alert.
      - alert: KvpollWatchRuleBroken
        expr: kvpoll_watch_finding_age_seconds{harm="none",kind!="room_recreated"} < 900
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.server }} has put later requests at risk ({{ $labels.kind }})"

      - alert: KvpollWatchBlind
        expr: kvpoll_watch_recording_ranks == 0 or kvpoll_watch_hole_age_seconds < 600
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: The watcher does not see all transfers; kvpoll validate says what is missing

      - alert: KvpollWatchDown
        expr: >-
          up{job="kvpoll-watch"} == 0
          or kvpoll_watch_reading_age_seconds > 120
          or absent(kvpoll_watch_reading_age_seconds) unless on() up{job="kvpoll-watch"} == 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: kvpoll validate --follow is not running, or is stuck
