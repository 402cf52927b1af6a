# promtool test rules configs/prometheus/alerts.test.yaml
#
# In each test, the instance `bad` has the fault and `good` does not. The expected samples list every alert that fires.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: packets dropped for lack of frames
    interval: 1m
    input_series:
      - {series: 'eventstream_kernel_rx_dropped_total{instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_kernel_rx_dropped_total{instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamFramesExhausted", instance="bad"}', value: 1}]

  - name: packets dropped by the NIC, with and without a counter
    interval: 1m
    input_series:
      - {series: 'eventstream_nic_missed_packets_total{interface="eth0", instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_nic_missed_packets_total{interface="eth0", instance="good"}', values: '7x10'}
      - {series: 'eventstream_nic_over_allowance_packets_total{interface="eth0", instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_nic_over_allowance_packets_total{interface="eth0", instance="good"}', values: '7x10'}
      - {series: 'eventstream_nic_fill_ring_empty_total{interface="eth1", instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_nic_fill_ring_empty_total{interface="eth0", instance="good"}', values: '0x5 3x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="EventStreamNicDropping", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamNicLossUnknown", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamNicOverAllowance", instance="bad"}', value: 1}

  - name: packets dropped at a full ring
    interval: 1m
    input_series:
      - {series: 'eventstream_kernel_rx_ring_full_total{instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_kernel_rx_ring_full_total{instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamRingFull", instance="bad"}', value: 1}]

  - name: a TCP input refuses connections
    interval: 1m
    input_series:
      - {series: 'eventstream_input_lines_refused_total{instance="bad", input="a"}', values: '0x10'}
      - {series: 'eventstream_input_connections_refused_total{instance="bad", input="a"}', values: '0x5 3x5'}
      - {series: 'eventstream_input_lines_refused_total{instance="good", input="a"}', values: '7x10'}
      - {series: 'eventstream_input_connections_refused_total{instance="good", input="a"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamInputRefusals", instance="bad"}', value: 1}]

  - name: undecodable messages
    interval: 1m
    input_series:
      - {series: 'eventstream_input_undecodable_total{instance="bad", input="a", reason="truncated"}', values: '0+3x10'}
      - {series: 'eventstream_input_undecodable_total{instance="good", input="a", reason="truncated"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamUndecodableMessages", instance="bad"}', value: 1}]

  - name: dropped records
    interval: 1m
    input_series:
      - {series: 'eventstream_input_records_dropped_total{instance="bad", input="a", reason="no_template"}', values: '0+3x10'}
      - {series: 'eventstream_input_records_dropped_total{instance="good", input="a", reason="no_template"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamRecordsDropped", instance="bad"}', value: 1}]

  - name: dropped summary rows
    interval: 1m
    input_series:
      - {series: 'eventstream_input_rows_dropped_total{instance="bad", input="a"}', values: '0+3x10'}
      - {series: 'eventstream_input_rows_dropped_total{instance="good", input="a"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamSummaryRowsDropped", instance="bad"}', value: 1}]

  - name: an exporter's sequence has gaps, and templates cannot be saved
    interval: 1m
    input_series:
      - {series: 'eventstream_exporter_lost{instance="bad"}', values: '0+3x10'}
      - {series: 'eventstream_exporter_lost{instance="good"}', values: '7x10'}
      - {series: 'eventstream_templates_unsaved{instance="bad"}', values: '1x10'}
      - {series: 'eventstream_templates_unsaved{instance="good"}', values: '0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="EventStreamExporterLoss", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamTemplatesUnsaved", instance="bad"}', value: 1}

  - name: an exporter drops samples, and a flow input reaches a limit
    interval: 1m
    input_series:
      - {series: 'eventstream_exporter_dropped_total{instance="bad", kind="samples"}', values: '0+3x10'}
      - {series: 'eventstream_exporter_dropped_total{instance="good", kind="ignored_packets"}', values: '0+3x10'}
      - {series: 'eventstream_input_flow_refusals_total{instance="bad"}', values: '0+3x10'}
      - {series: 'eventstream_input_flow_refusals_total{instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="EventStreamExporterDrops", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamFlowLimit", instance="bad"}', value: 1}

  - name: packets that reach no socket
    interval: 1m
    input_series:
      - {series: 'eventstream_kernel_redirect_failed_total{instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_kernel_redirect_failed_total{instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamRedirectFailed", instance="bad"}', value: 1}]

  - name: datagrams dropped at a full buffer, and others refused by a pause
    interval: 1m
    input_series:
      - {series: 'eventstream_datagrams_socket_dropped_total{instance="bad"}', values: '0x5 9x5'}
      - {series: 'eventstream_datagrams_socket_dropped_total{instance="good"}', values: '0x5 9x5'}
      - {series: 'eventstream_datagrams_socket_refused_total{instance="bad"}', values: '0x5 2x5'}
      - {series: 'eventstream_datagrams_socket_refused_total{instance="good"}', values: '0x5 9x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamSocketBufferFull", instance="bad"}', value: 1}]

  - name: a recent restart that lost datagrams, and an old one
    interval: 1m
    input_series:
      - {series: 'eventstream_datagrams_socket_restart_dropped_total{instance="bad"}', values: '9x10'}
      - {series: 'eventstream_datagrams_socket_restart_dropped_total{instance="good"}', values: '9x10'}
      - {series: 'eventstream_uptime_seconds{instance="bad"}', values: '0+60x10'}
      - {series: 'eventstream_uptime_seconds{instance="good"}', values: '900+60x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamRestartLostData", instance="bad"}', value: 1}]

  - name: a failed takeover
    interval: 1m
    input_series:
      - {series: 'eventstream_takeovers_failed_total{instance="bad"}', values: '0x5 1x5'}
      - {series: 'eventstream_takeovers_failed_total{instance="good"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamTakeoverFailed", instance="bad"}', value: 1}]

  - name: events lost for one reason
    interval: 1m
    input_series:
      - {series: 'eventstream_events_lost_total{reason="log_disk", instance="bad"}', values: '0x5 1x5'}
      - {series: 'eventstream_events_lost_total{reason="shed_over_budget", instance="bad"}', values: '0x10'}
      - {series: 'eventstream_events_lost_total{reason="log_disk", instance="good"}', values: '4x10'}
    promql_expr_test:
      - expr: count by (alertname, instance, reason) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamEventsLost", instance="bad", reason="log_disk"}', value: 1}]

  - name: sequence gaps, and events that were only late
    interval: 1m
    input_series:
      - {series: 'eventstream_gap_missing_total{instance="bad"}', values: '2x5 4x5'}
      - {series: 'eventstream_gap_missing_total{instance="good"}', values: '2x5 4 2x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamSenderGaps", instance="bad"}', value: 1}]

  - name: messages missing in a feed
    interval: 1m
    input_series:
      - {series: 'eventstream_input_sequence_missing_total{input="a", instance="bad"}', values: '0x5 3x5'}
      - {series: 'eventstream_input_sequence_missing_total{input="a", instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamFeedGaps", instance="bad"}', value: 1}]

  - name: a feed that stays untracked, and a single stray message
    interval: 1m
    input_series:
      - {series: 'eventstream_input_sequence_untracked_total{input="a", instance="bad"}', values: '0+1x15'}
      - {series: 'eventstream_input_sequence_untracked_total{input="a", instance="good"}', values: '0 1x15'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="EventStreamFeedUntracked", instance="bad"}', value: 1}]

  - name: a sender of malformed datagrams, and a single stray one
    interval: 1m
    input_series:
      - {series: 'eventstream_datagrams_malformed_total{reason="topic_nul", instance="bad"}', values: '0+1x15'}
      - {series: 'eventstream_datagrams_malformed_total{reason="topic_nul", instance="good"}', values: '0 1x15'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="EventStreamMalformedDatagrams", instance="bad"}', value: 1}]

  - name: a steady flow of dead letters, and a single burst
    interval: 1m
    input_series:
      - {series: 'eventstream_dead_letters_received_total{instance="bad"}', values: '0+2x30'}
      - {series: 'eventstream_dead_letters_received_total{instance="good"}', values: '0 50x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="EventStreamDeadLettersGrow", instance="bad"}', value: 1}]

  - name: ticks that panic
    interval: 1m
    input_series:
      - {series: 'eventstream_handler_tick_panics_total{instance="bad"}', values: '0 0 1 1'}
      - {series: 'eventstream_handler_tick_panics_total{instance="good"}', values: '7x3'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamHandlerTickFailing", instance="bad"}', value: 1}]

  - name: emitted events that are not stored
    interval: 1m
    input_series:
      - {series: 'eventstream_events_emitted_unstored_total{instance="bad"}', values: '0 0 1 1'}
      - {series: 'eventstream_events_emitted_unstored_total{instance="good"}', values: '7x3'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamEmittedNotStored", instance="bad"}', value: 1}]

  - name: filters that run out of time
    interval: 1m
    input_series:
      - {series: 'eventstream_subscription_dropped_filter_time_total{instance="bad"}', values: '0+10x10'}
      - {series: 'eventstream_subscription_dropped_filter_time_total{instance="good"}', values: '7x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamFiltersOutOfTime", instance="bad"}', value: 1}]

  - name: a group that does not follow its topics
    interval: 1m
    input_series:
      - {series: 'eventstream_subscription_unread_streams{kind="group", name="billing", instance="bad"}', values: '1x10'}
      - {series: 'eventstream_subscription_unread_streams{kind="group", name="billing", instance="good"}', values: '0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="EventStreamMovedTopicsUnread", instance="bad"}', value: 1}]

  - name: a group that falls behind, and one that catches up
    interval: 1m
    input_series:
      - {series: 'eventstream_subscription_lag_events{kind="group", name="billing", instance="bad"}', values: '2000+10x30'}
      - {series: 'eventstream_subscription_lag_events{kind="group", name="billing", instance="good"}', values: '90000-1000x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{labels: '{alertname="EventStreamConsumerLags", instance="bad"}', value: 1}]

  - name: a nearly full disk
    interval: 1m
    input_series:
      - {series: 'eventstream_data_disk_free_bytes{instance="bad"}', values: '9x10'}
      - {series: 'eventstream_data_disk_free_bytes{instance="good"}', values: '11x10'}
      - {series: 'eventstream_data_disk_size_bytes{instance="bad"}', values: '100x10'}
      - {series: 'eventstream_data_disk_size_bytes{instance="good"}', values: '100x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamDiskNearlyFull", instance="bad"}', value: 1}]

  - name: a disk that cannot be written
    interval: 1m
    input_series:
      - {series: 'eventstream_disk_troubles{instance="bad"}', values: '1x5'}
      - {series: 'eventstream_disk_troubles{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamDiskFails", instance="bad"}', value: 1}]

  - name: a disk that hangs
    interval: 1m
    input_series:
      - {series: 'eventstream_log_stalled{instance="bad"}', values: '1x5'}
      - {series: 'eventstream_log_stalled{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamLogStalled", instance="bad"}', value: 1}]

  - name: a data thread that hangs
    interval: 1m
    input_series:
      - {series: 'eventstream_hung_threads{instance="bad"}', values: '1x5'}
      - {series: 'eventstream_hung_threads{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamThreadHung", instance="bad"}', value: 1}]

  - name: a backlog that outlasts the deduplication window
    interval: 1m
    input_series:
      - {series: 'eventstream_backlog_age_seconds{instance="bad"}', values: '0+60x5'}
      - {series: 'eventstream_backlog_age_seconds{instance="good"}', values: '0.1x5'}
      - {series: 'eventstream_backlog_distorts_dedup{instance="bad"}', values: '0 0 1 0x2'}
      - {series: 'eventstream_backlog_distorts_dedup{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="EventStreamBacklogOld", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamDedupInexact", instance="bad"}', value: 1}

  - name: a corrupt segment
    interval: 1m
    input_series:
      - {series: 'eventstream_log_corrupt_segments{instance="bad"}', values: '1x5'}
      - {series: 'eventstream_log_corrupt_segments{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamLogCorrupt", instance="bad"}', value: 1}]

  - name: blocked retention
    interval: 1m
    input_series:
      - {series: 'eventstream_log_retention_problems{instance="bad"}', values: '1x10'}
      - {series: 'eventstream_log_retention_problems{instance="good"}', values: '1x2 0x8'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamRetentionBlocked", instance="bad"}', value: 1}]

  - name: compression that fails
    interval: 1m
    input_series:
      - {series: 'eventstream_log_compression_failing{instance="bad"}', values: '1x15'}
      - {series: 'eventstream_log_compression_failing{instance="good"}', values: '1x3 0x12'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="EventStreamCompressionFails", instance="bad"}', value: 1}]

  - name: a compression backlog
    interval: 1m
    input_series:
      - {series: 'eventstream_log_compression_backlog_segments{instance="bad"}', values: '9x35'}
      - {series: 'eventstream_log_compression_backlog_segments{instance="good"}', values: '2x35'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 32m
        exp_samples: [{labels: '{alertname="EventStreamCompressionBehind", instance="bad"}', value: 1}]

  - name: a handler that does not return
    interval: 1m
    input_series:
      - {series: 'eventstream_links_stalled{instance="bad"}', values: '1x5'}
      - {series: 'eventstream_links_stalled{instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamWorkerStalled", instance="bad"}', value: 1}]

  - name: an interface without carrier
    interval: 1m
    input_series:
      - {series: 'eventstream_interface_up{interface="eth1", instance="bad"}', values: '1x3 0x7'}
      - {series: 'eventstream_interface_up{interface="eth1", instance="good"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamInterfaceDown", instance="bad"}', value: 1}]

  - name: a multicast group that is not joined
    interval: 1m
    input_series:
      - {series: 'eventstream_multicast_groups_unjoined{instance="bad"}', values: '0x3 2x7'}
      - {series: 'eventstream_multicast_groups_unjoined{instance="good"}', values: '0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamMulticastNotJoined", instance="bad"}', value: 1}]

  - name: no leader, and a short election
    interval: 1m
    input_series:
      - {series: 'eventstream_cluster_unavailable{reason="no_leader", instance="bad"}', values: '0 1x5'}
      - {series: 'eventstream_cluster_unavailable{reason="no_leader", instance="good"}', values: '0 0 0 1 0'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamClusterNoLeader", instance="bad"}', value: 1}]

  - name: a node that has stopped replicating
    interval: 1m
    input_series:
      - {series: 'eventstream_cluster_unavailable{reason="failed", instance="bad"}', values: '0 1x5'}
      - {series: 'eventstream_cluster_unavailable{reason="failed", instance="good"}', values: '0x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamClusterNodeUnavailable", instance="bad"}', value: 1}]

  - name: a missing member, which also lags, and one that restarts
    interval: 1m
    input_series:
      - {series: 'eventstream_cluster_member_connected{node="2", instance="bad"}', values: '0x10'}
      - {series: 'eventstream_cluster_member_lag_entries{node="2", instance="bad"}', values: '5000x10'}
      - {series: 'eventstream_cluster_member_connected{node="2", instance="good"}', values: '1x5 0 0 1'}
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamClusterMemberMissing", instance="bad", node="2"}', value: 1}]

  - name: a member that lags, and one that catches up
    interval: 1m
    input_series:
      - {series: 'eventstream_cluster_member_connected{node="2", instance="bad"}', values: '1x10'}
      - {series: 'eventstream_cluster_member_lag_entries{node="2", instance="bad"}', values: '5000x10'}
      - {series: 'eventstream_cluster_member_connected{node="2", instance="good"}', values: '1x10'}
      - {series: 'eventstream_cluster_member_lag_entries{node="2", instance="good"}', values: '5000x3 4x6'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamClusterMemberLags", instance="bad"}', value: 1}]

  - name: certificates with 13 and 15 days left
    interval: 1m
    input_series:
      - {series: 'eventstream_cluster_certificate_expiry_timestamp_seconds{instance="bad"}', values: '1123200x5'}
      - {series: 'eventstream_cluster_certificate_expiry_timestamp_seconds{instance="good"}', values: '1296000x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamClusterCertificateExpires", instance="bad"}', value: 1}]

  - name: a queue without XDP, one with it, and an engine without an interface
    interval: 1m
    input_series:
      - {series: 'eventstream_queue_mode{interface="eth0", queue="1", mode="socket", instance="bad"}', values: '1x10'}
      - {series: 'eventstream_queue_mode{interface="eth0", queue="0", mode="xdp-native-copy", instance="good"}', values: '1x10'}
      - {series: 'eventstream_queue_mode{interface="any", queue="0", mode="socket", instance="good"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, instance, queue) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamQueueWithoutXdp", instance="bad", queue="1"}', value: 1}]

  - name: an engine that cannot be scraped, and a target that is not an engine
    interval: 1m
    input_series:
      - {series: 'eventstream_build_info{instance="bad"}', values: '1 stale'}
      - {series: 'up{instance="bad"}', values: '1 0x10'}
      - {series: 'up{instance="good"}', values: '1 0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="EventStreamUnreachable", instance="bad"}', value: 1}]

  - name: alerts on summaries, with and without permission to read their keys
    interval: 1m
    input_series:
      - {series: 'eventstream_alert_firing{alert="flood", dst_addr="192.0.2.1", instance="bad"}', values: '1x10'}
      - {series: 'eventstream_alerts_active{alert="flood", instance="bad"}', values: '1x10'}
      - {series: 'eventstream_alerts_active{alert="scan", instance="bad"}', values: '2x10'}
      - {series: 'eventstream_alerts_active{alert="flood", instance="good"}', values: '0x10'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="EventStreamSummaryAlert", instance="bad"}', value: 1}
          - {labels: '{alertname="EventStreamSummaryAlertWithoutKeys", instance="bad"}', value: 1}

  # The rest of this file is generated from engine/operations/control/src/health/conditions.

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="shedding", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="shedding", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamShedding", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="shedding_by_state", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="shedding_by_state", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamSheddingByState", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="dedup_window_short", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="dedup_window_short", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamDedupWindowShort", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="handler_slow", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="handler_slow", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamHandlerSlow", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="cluster_gap", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="cluster_gap", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamClusterGap", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="cluster_refusing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="cluster_refusing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamClusterRefusing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="queue_hot", instance="bad"}', values: '1x30'}
      - {series: 'eventstream_condition{condition="queue_hot", instance="good"}', values: '0 1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EventStreamQueueHot", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="port_shared", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="port_shared", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamPortShared", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="queue_below_require", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="queue_below_require", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamQueueBelowRequire", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="xdp_not_running", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="xdp_not_running", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamXdpNotRunning", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="xdp_packets_cut", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="xdp_packets_cut", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamXdpPacketsCut", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="sender_silent", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="sender_silent", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamSenderSilent", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="exporter_clock_wrong", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="exporter_clock_wrong", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamExporterClockWrong", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="sender_list_full", instance="bad"}', values: '1x30'}
      - {series: 'eventstream_condition{condition="sender_list_full", instance="good"}', values: '0 1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EventStreamSenderListFull", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="senders_unsaved", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="senders_unsaved", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamSendersUnsaved", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="source_refused", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="source_refused", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamSourceRefused", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="source_over_rate", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="source_over_rate", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamSourceOverRate", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="sender_flooding", instance="bad"}', values: '1x30'}
      - {series: 'eventstream_condition{condition="sender_flooding", instance="good"}', values: '0 1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="EventStreamSenderFlooding", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="publish_not_allowed", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="publish_not_allowed", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamPublishNotAllowed", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="malformed_data", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="malformed_data", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamMalformedData", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="path_losing", instance="bad"}', values: '1x2'}
      - {series: 'eventstream_condition{condition="path_losing", instance="good"}', values: '0 1x2'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="EventStreamPathLosing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="producers_untracked", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="producers_untracked", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamProducersUntracked", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="broadcast_file_missing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="broadcast_file_missing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamBroadcastFileMissing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="consumer_stalled", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="consumer_stalled", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamConsumerStalled", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="bridge_failing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="bridge_failing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamBridgeFailing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="bridge_events_expired", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="bridge_events_expired", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamBridgeEventsExpired", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="bridge_events_excluded", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="bridge_events_excluded", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamBridgeEventsExcluded", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="bridge_events_emptied", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="bridge_events_emptied", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamBridgeEventsEmptied", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="gateway_displaced", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="gateway_displaced", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamGatewayDisplaced", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="bridge_points_overwritten", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="bridge_points_overwritten", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamBridgePointsOverwritten", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="field_never_seen", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="field_never_seen", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamFieldNeverSeen", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="delivery_overloaded", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="delivery_overloaded", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamDeliveryOverloaded", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="input_limit_reached", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="input_limit_reached", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamInputLimitReached", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="summary_keys_overflow", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="summary_keys_overflow", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamSummaryKeysOverflow", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="statsd_series_omitted", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="statsd_series_omitted", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamStatsdSeriesOmitted", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="flow_totals_repeated", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="flow_totals_repeated", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamFlowTotalsRepeated", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="external_unmatched", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="external_unmatched", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamExternalUnmatched", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="lookup_table_outdated", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="lookup_table_outdated", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamLookupTableOutdated", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="lookup_table_missing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="lookup_table_missing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamLookupTableMissing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="lookup_table_stale", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="lookup_table_stale", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamLookupTableStale", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="reverse_dns_failing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="reverse_dns_failing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamReverseDnsFailing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="paused", instance="bad"}', values: '1x15'}
      - {series: 'eventstream_condition{condition="paused", instance="good"}', values: '0 1x15'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="EventStreamPaused", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="reload_failed", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="reload_failed", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamReloadFailed", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="stop_lost_data", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="stop_lost_data", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamStopLostData", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="restart_reset_queues", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="restart_reset_queues", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamRestartResetQueues", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="copies_failing", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="copies_failing", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamCopiesFailing", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="copy_loop", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="copy_loop", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamCopyLoop", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="alert_limit_reached", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="alert_limit_reached", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamAlertLimitReached", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="alert_events_delayed", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="alert_events_delayed", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamAlertEventsDelayed", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="alerts_unsaved", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="alerts_unsaved", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamAlertsUnsaved", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="input_down", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="input_down", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamInputDown", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="port_down", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="port_down", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamPortDown", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="remote_clients_refused", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="remote_clients_refused", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamRemoteClientsRefused", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="allow_anonymous_ignored", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="allow_anonymous_ignored", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamAllowAnonymousIgnored", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="xdp_not_started", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="xdp_not_started", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamXdpNotStarted", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="data_directory_replaced", instance="bad"}', values: '1x1'}
      - {series: 'eventstream_condition{condition="data_directory_replaced", instance="good"}', values: '0 1x1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="EventStreamDataDirectoryReplaced", instance="bad"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'eventstream_condition{condition="certificate_expires", instance="bad"}', values: '1x5'}
      - {series: 'eventstream_condition{condition="certificate_expires", instance="good"}', values: '0 1x5'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="EventStreamCertificateExpires", instance="bad"}', value: 1}]
