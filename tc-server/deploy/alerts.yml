# Prometheus alert rules for one Atone cluster. Add this file to rule_files.
groups:
  - name: atone
    rules:
      - alert: AtoneDown
        expr: max(atone_health_verdict{verdict="down"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No proxy serves one of the databases."
          description: "Run atone health for the reasons."
      - alert: AtoneDegraded
        expr: max(atone_health_verdict{verdict="degraded"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The deployment needs an operator."
          description: "Run atone health for the reasons."
      - alert: AtoneRollbackBlocked
        expr: sum(atone_transactions_blocked) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} rollbacks are blocked and hold their locks."
          description: "Run atone health, then atone tx show and atone tx resolve."
      - alert: AtoneDirectWriteKept
        expr: sum(increase(atone_direct_writes_kept_total[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Rows were changed without the proxy while a transaction held them, and that transaction has rolled back."
          description: "The direct write may have acted on an undone value. Run atone resolutions, and check those rows."
      - alert: AtoneCommitsLost
        expr: sum(atone_losses_unacknowledged) > 0
        labels: { severity: critical }
        annotations:
          summary: "A database went back in time, and committed transactions are half-done."
          description: "Run atone lost list and atone lost show, reconcile, and then run atone lost ack."
      - alert: AtoneTableHasTwoWriters
        expr: max by (database, table) (atone_tables_with_two_writers) > 0
        labels: { severity: critical }
        annotations:
          summary: "Seata's client and the proxy both write {{ $labels.table }} in {{ $labels.database }}, so each gets lock conflicts from the other."
          description: "Run atone health for the application. Move all writers of that table behind the proxy, or none."
      - alert: AtoneTransactionsStalled
        expr: sum(atone_transactions_stalled) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Commits or rollbacks have been waiting for a database."
          description: "Run atone health. It names the session in their way."
      - alert: AtoneProxyUnhealthy
        expr: max by (proxy, cause) (atone_proxies_unhealthy) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Proxy {{ $labels.proxy }} is unhealthy ({{ $labels.cause }}), so the other proxies do its background work."
          description: "Run atone health, and check that proxy's CPU and network. Its own clients are still affected."
      - alert: AtoneNoLeader
        expr: absent(atone_raft_leader == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The coordinator cluster has no leader, so global transactions and writes to their tables fail."
          description: "Run atone cluster status, and start the missing nodes."
      - alert: AtoneProcessDown
        expr: up{job=~"atone.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The proxy or coordinator {{ $labels.instance }} does not answer."
          description: "Check its process and its log. This rule needs scrape jobs whose names start with atone."
      - alert: AtoneNodeBehind
        expr: atone_raft_behind > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} is {{ $value }} log entries behind."
          description: "Check that it runs, and check its disk."
      - alert: AtoneNacosFailing
        expr: atone_seata_nacos_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Coordinator {{ $labels.instance }} cannot register in Nacos, or Nacos lists another coordinator."
          description: "Run atone health against that node, and atone doctor with its configuration."
      - alert: AtoneProxyWithoutCoordinator
        expr: atone_proxy_coordinator_connected == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Proxy {{ $labels.instance }} has no coordinator."
          description: "Its /v1/health has the reason."
      - alert: AtoneDatabaseUnreachable
        expr: atone_proxy_database_reached == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Proxy {{ $labels.instance }} cannot reach {{ $labels.database }}."
          description: "Run atone doctor with its configuration."
      - alert: AtoneTransactionNotFinishing
        expr: max by (database) (atone_proxy_undo_age_seconds) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An undo record on {{ $labels.database }} has outlived the longest timeout."
          description: "Run atone tx list --status rolling_back, and atone tx show for the reason."
      - alert: AtoneTransactionsTimeOut
        expr: max(rate(atone_transactions_timed_out_total[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Applications keep leaving transactions undecided."
          description: "Run atone tx list --status rolled_back for their names and accounts."
      - alert: AtoneLongLockWaits
        expr: histogram_quantile(0.9, sum by (le) (rate(atone_lock_wait_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A tenth of the lock waits last over 250 ms."
          description: "Run atone top for the hottest rows, and atone locks tree."
      - alert: AtoneCallsKeepFailing
        expr: sum(atone_target_calls_failing) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A confirm, cancel, action or compensation keeps failing."
          description: "Run atone health for the target and the error."
      - alert: AtoneMessageBacklog
        expr: max by (database, target) (atone_proxy_outbox_age_seconds{state="ready"}) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Messages from {{ $labels.database }} to {{ $labels.target }} are waiting."
          description: "Run atone messages list for the error."
      - alert: AtoneMessagesGivenUp
        expr: max by (database, target) (atone_proxy_outbox_messages{state="gave_up"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Messages from {{ $labels.database }} to {{ $labels.target }} were given up."
          description: "Run atone messages list for the error, then atone messages retry."
      - alert: AtoneProxyPanicked
        expr: increase(atone_proxy_panics_total[15m]) > 0 or (atone_proxy_panics_total > 0 unless atone_proxy_panics_total offset 15m)
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.task }} task of proxy {{ $labels.instance }} has panicked."
          description: "This is a bug. Report it with the proxy's log."
      - alert: AtoneProxyCertificateExpires
        expr: atone_proxy_certificate_expires_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate that proxy {{ $labels.instance }} shows to {{ $labels.peer }} expires within two weeks."
          description: "Renew it. The proxy reloads the one for coordinators by itself, and the one for clients on SIGHUP."
      - alert: AtoneCertificateExpires
        expr: atone_certificate_expires_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A certificate of node {{ $labels.instance }} expires within two weeks."
          description: "Renew it with atone certs. The node reloads it by itself."
