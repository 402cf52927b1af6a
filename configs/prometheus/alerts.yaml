# Prometheus alert rules. Add this file to `rule_files` in prometheus.yml, and adjust the thresholds as needed.
#
# docs/reference/metrics.md explains each metric and reason. docs/troubleshooting.md explains how to prevent losses.
groups:
  - name: eventstream-losses
    rules:
      - alert: EventStreamFramesExhausted
        expr: increase(eventstream_kernel_rx_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The kernel dropped {{ $value | humanize }} packets in 5 minutes, because it had no free UMEM frame.
          description: Workers hold frames for too long, or there are too few frames. Raise xdp.frames, or speed up the handler.

      - alert: EventStreamRingFull
        expr: increase(eventstream_kernel_rx_ring_full_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The kernel dropped {{ $value | humanize }} packets in 5 minutes, because an AF_XDP ring was full.
          description: The engine did not read the ring in time. Give it more CPUs or receive queues, or speed up the handler.

      - alert: EventStreamNicDropping
        expr: increase(eventstream_nic_missed_packets_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: NIC {{ $labels.interface }} dropped {{ $value | humanize }} packets in 5 minutes, which are not in the ledger.
          description: The kernel did not empty the hardware ring in time. `eventstream doctor` checks the rings and interrupts.

      - alert: EventStreamNicLossUnknown
        expr: increase(eventstream_nic_fill_ring_empty_total[5m]) > 0 unless eventstream_nic_missed_packets_total
        labels: {severity: warning}
        annotations:
          summary: NIC {{ $labels.interface }} ran out of UMEM frames, and its driver does not count the packets that it drops.
          description: Set xdp.frames to auto, or to at least twice the size of the hardware ring.

      - alert: EventStreamNicOverAllowance
        expr: increase(eventstream_nic_over_allowance_packets_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: EC2 delayed or dropped packets of {{ $labels.interface }} ({{ $labels.counter }}).
          description: The traffic exceeds a limit of the instance. Use a larger instance type.

      - alert: EventStreamRedirectFailed
        expr: increase(eventstream_kernel_redirect_failed_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} packets in 5 minutes did not reach the AF_XDP socket that they were steered to."
          description: The interface's driver does not work with native XDP. The engine falls back to generic XDP automatically.

      - alert: EventStreamSocketBufferFull
        # Excludes datagrams that the socket filter refuses while the engine is draining.
        expr: increase(eventstream_datagrams_socket_dropped_total[5m]) - increase(eventstream_datagrams_socket_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The kernel dropped {{ $value | humanize }} datagrams in 5 minutes, because a UDP socket's buffer was full.
          description: Raise udp.receive_buffer_bytes or udp.sockets.

      - alert: EventStreamRestartLostData
        expr: (eventstream_datagrams_socket_restart_dropped_total > 0 or eventstream_restart_lost_events > 0 or eventstream_restart_interrupted_connections > 0 or eventstream_restart_unsaved_handlers == 1 or eventstream_restart_after_crash == 1) and eventstream_uptime_seconds < 900
        labels: {severity: warning}
        annotations:
          summary: The engine lost data during its last restart, or restarted after a crash.
          description: "`eventstream status` shows the gap, and `eventstream doctor` the buffer size that covers it."

      - alert: EventStreamTakeoverFailed
        expr: increase(eventstream_takeovers_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A new process failed to take over, so the old engine is still running.
          description: The logs of both processes give the reason.

      - alert: EventStreamEventsLost
        expr: increase(eventstream_events_lost_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} accepted events were lost in 5 minutes: {{ $labels.reason }}."
          description: They were neither processed nor stored as dead letters. docs/troubleshooting.md#packets-or-events-are-lost lists the fixes.

      - alert: EventStreamSenderGaps
        # The metric decreases when a missing event arrives late.
        expr: delta(eventstream_gap_missing_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} events are missing, according to their senders' sequence numbers."
          description: They were lost before the engine could count them, in the network or in datagrams that the kernel dropped.

      - alert: EventStreamFeedGaps
        expr: increase(eventstream_input_sequence_missing_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Input {{ $labels.input }} missed {{ $value | humanize }} messages in 5 minutes, according to their sequence numbers."
          description: None of the feed's inputs received them. The engine's log shows the sender. See docs/feeds.md#gaps.

      - alert: EventStreamFeedUntracked
        expr: increase(eventstream_input_sequence_untracked_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Sequence gaps on input {{ $labels.input }} may go unnoticed.
          description: Its ids are not numbers, or its feed has too many senders or gaps. docs/feeds.md#limits lists the limits.

  - name: eventstream-events
    rules:
      - alert: EventStreamInputRefusals
        expr: increase(eventstream_input_lines_refused_total[5m]) + increase(eventstream_input_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: TCP input {{ $labels.input }} refused {{ $value | humanize }} messages or connections in 5 minutes.
          description: The engine's log shows the sender and the reason. See docs/inputs.md#tcp.

      - alert: EventStreamUndecodableMessages
        expr: increase(eventstream_input_undecodable_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Input {{ $labels.input }} keeps receiving messages that it cannot decode: {{ $labels.reason }}."
          description: The dead letter queue has samples, with their senders. See docs/decoders.md#the-record-ledger.

      - alert: EventStreamRecordsDropped
        expr: increase(eventstream_input_records_dropped_total{reason!~"no_flows|unsupported"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Input {{ $labels.input }} dropped {{ $value | humanize }} records in 5 minutes: {{ $labels.reason }}."
          description: docs/decoders.md#the-record-ledger explains the reasons and the limits behind them.

      - alert: EventStreamSummaryRowsDropped
        expr: increase(eventstream_input_rows_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Input {{ $labels.input }} dropped {{ $value | humanize }} summary rows in 5 minutes.
          description: The pipeline did not accept earlier rows, or a row exceeds limits.frame_bytes. See the engine's log.

      - alert: EventStreamExporterLoss
        expr: delta(eventstream_exporter_lost[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Exporter {{ $labels.source }} is missing {{ $value | humanize }} {{ $labels.unit }} from the last 5 minutes."
          description: If the engine reports no kernel drops, they were lost in the exporter or the network. See docs/flows.md#loss.

      - alert: EventStreamExporterDrops
        expr: increase(eventstream_exporter_dropped_total{kind!="ignored_packets"}[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Exporter {{ $labels.agent }} reports {{ $value | humanize }} drops ({{ $labels.kind }}) in the last 5 minutes."
          description: Sums are too low. Sample fewer packets, or raise the device's export limit. See docs/flows.md#loss.

      - alert: EventStreamFlowLimit
        expr: increase(eventstream_input_flow_refusals_total[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Input {{ $labels.input }} has reached its limit on {{ $labels.limit }}."
          description: Sums or loss figures may be wrong. See the limits in docs/flows.md#limits.

      - alert: EventStreamTemplatesUnsaved
        expr: eventstream_templates_unsaved > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The engine cannot save its flow templates.
          description: After a restart, flows would wait for their templates. The engine's log shows the error.

      - alert: EventStreamMalformedDatagrams
        expr: increase(eventstream_datagrams_malformed_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A sender keeps sending malformed datagrams: {{ $labels.reason }}."
          description: The engine rejects the whole datagram. Look up the reason in docs/reference/metrics.md#reasons, and fix the sender.

      - alert: EventStreamHandlerTickFailing
        expr: >-
          increase(eventstream_handler_tick_panics_total[5m]) > 0
          or increase(eventstream_handler_tick_emits_failed_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A handler panicked or failed to emit in a tick, so output is lost.
          description: The engine's log shows any panic. An emit fails if its topic is invalid, or if it is too large.

      - alert: EventStreamEmittedNotStored
        expr: increase(eventstream_events_emitted_unstored_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A realtime worker emitted events to a logged topic, and they were not stored.
          description: The engine's log names the topic. Give the handler's input the class transactional or batch.

      - alert: EventStreamDeadLettersGrow
        expr: increase(eventstream_dead_letters_received_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The dead letter queue has been receiving events for 10 minutes.
          description: "`eventstream dlq stats` shows the reasons. When the queue is full, the engine deletes the oldest dead letters."

      - alert: EventStreamFiltersOutOfTime
        expr: increase(eventstream_subscription_dropped_filter_time_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Subscribers are missing live events because their filters take too long.
          description: Simplify the clients' `where` filters, narrow their topic filters, or log these events.

      - alert: EventStreamMovedTopicsUnread
        expr: eventstream_subscription_unread_streams > 0 or increase(eventstream_subscriptions_missing_moved_topics_total[1h]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A subscriber of {{ $labels.instance }} reads only a stream that some of its topics have left."
          description: The engine's log names the subscription or its filter. Subscribe without `stream`.

      - alert: EventStreamConsumerLags
        # Brief lag is normal under load, so alert only if the lag does not shrink.
        expr: eventstream_subscription_lag_events > 1000 and delta(eventstream_subscription_lag_events[10m]) >= 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Subscription {{ $labels.name }} ({{ $labels.kind }}) is {{ $value | humanize }} events behind and is not catching up."
          description: "`eventstream subscriptions list` shows its members. It will miss any events that retention deletes before it reads them."

  - name: eventstream-cluster
    rules:
      - alert: EventStreamClusterNoLeader
        expr: eventstream_cluster_unavailable{reason="no_leader"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: This node has no leader, so events of replicated topics wait or become dead letters.
          description: "`eventstream cluster status` lists the missing nodes. Start them, or repair the network."

      - alert: EventStreamClusterNodeUnavailable
        expr: eventstream_cluster_unavailable{reason!="no_leader"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "This node cannot serve the replicated stream: {{ $labels.reason }}."
          description: "`eventstream cluster status` on this node shows the cause."

      - alert: EventStreamClusterMemberMissing
        expr: eventstream_cluster_member_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is unreachable, so the cluster can tolerate one fewer failure.
          description: Start its engine. If its disk is lost, run `eventstream cluster replace`.

      - alert: EventStreamClusterMemberLags
        # A missing member has its own alert.
        expr: eventstream_cluster_member_lag_entries > 1000 and eventstream_cluster_member_connected == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is {{ $value | humanize }} log entries behind the leader.
          description: "`eventstream cluster status` shows its write latency. Check its disk and its network."

      - alert: EventStreamClusterCertificateExpires
        expr: eventstream_cluster_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The cluster.tls certificate expires in less than 14 days, or has expired.
          description: Other nodes refuse new connections with an expired certificate. Replace the files, then run `eventstream reload`.

  - name: eventstream-engine
    rules:
      - alert: EventStreamDiskNearlyFull
        expr: eventstream_data_disk_free_bytes / eventstream_data_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The file system of storage.directory has only {{ $value | humanizePercentage }} free space.
          description: Free some space, or lower storage.retention_bytes. On a full disk, the engine cannot log or acknowledge transactional and batch events.

      - alert: EventStreamDiskFails
        expr: eventstream_disk_troubles > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The engine cannot write to its data directory.
          description: "`eventstream status` shows the error. TCP publishers are blocked until the disk works again."

      - alert: EventStreamLogStalled
        expr: eventstream_log_stalled > 0 unless eventstream_disk_troubles > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The event log makes no progress, although the disk reports no error.
          description: Check the data disk. TCP publishers are blocked, and UDP events are lost once the backlog is full.

      - alert: EventStreamThreadHung
        expr: eventstream_hung_threads > 0
        labels: {severity: critical}
        annotations:
          summary: A data thread makes no progress.
          description: The engine's log names the thread. Look for a handler that blocks, and restart the engine.

      - alert: EventStreamBacklogOld
        expr: eventstream_backlog_age_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "Events have been waiting in memory for {{ $value | humanizeDuration }}."
          description: Check the disk, the handler and the cluster. A crash would lose these events.

      - alert: EventStreamDedupInexact
        expr: max_over_time(eventstream_backlog_distorts_dedup[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Events waited for over half of dedup.window_ms.
          description: A repeated id may have been stored twice, or a reused id dropped. See docs/flow-control.md#the-backlog.

      - alert: EventStreamLogCorrupt
        expr: eventstream_log_corrupt_segments > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The data directory has {{ $value }} corrupt or missing files. Readers skip the affected events.
          description: "Check the disk. `eventstream log verify` lists the losses. See docs/durability.md#corrupt-or-missing-data."

      - alert: EventStreamRetentionBlocked
        expr: eventstream_log_retention_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Retention does not work as configured, so the disk may fill up.
          description: "`eventstream top` shows the cause and the fix."

      - alert: EventStreamCompressionFails
        expr: eventstream_log_compression_failing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The engine cannot compress the event log.
          description: "`eventstream top` shows the error. Uncompressed segments reach the retention limit sooner."

      - alert: EventStreamCompressionBehind
        expr: eventstream_log_compression_backlog_segments > 8
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} segments of the event log are waiting for compression."
          description: Compression uses only spare CPU time. Uncompressed segments reach the retention limit sooner.

      - alert: EventStreamWorkerStalled
        expr: eventstream_links_stalled > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A worker is stalled. It has queued events but is not completing any.
          description: Its handler is blocked or does not return. New events for this worker become dead letters.

      - alert: EventStreamInterfaceDown
        expr: eventstream_interface_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Interface {{ $labels.interface }} is down, is missing or has no carrier, so the engine receives nothing on it.
          description: "`eventstream top` shows the cause. Check the cable, the switch port and `ip link`."

      - alert: EventStreamMulticastNotJoined
        expr: eventstream_multicast_groups_unjoined > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} configured multicast groups are not joined, so their datagrams do not arrive."
          description: The log and `eventstream top` show the cause. The engine retries every second.

      - alert: EventStreamQueueWithoutXdp
        expr: eventstream_queue_mode{mode="socket", interface!="any"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} of {{ $labels.interface }} is served by the kernel's UDP socket, which is slower than XDP.
          description: "`eventstream status --json` shows the reason under queues. docs/deploying.md#xdp-modes lists the requirements for XDP."

      - alert: EventStreamUnreachable
        # The metrics are unavailable during a shutdown, so this also covers one that hangs.
        expr: up == 0 and on (job, instance) max_over_time(eventstream_build_info[1d])
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The engine has stopped serving its metrics.
          description: It has exited, cannot be reached, or is stuck in a shutdown. Check /readyz and the engine's log.

  # The alerts that you define on summaries: see docs/alerts.md. The engine has already applied `for` and `clear_after`.
  - name: eventstream-summaries
    rules:
      - alert: EventStreamSummaryAlert
        expr: eventstream_alert_firing
        labels: {severity: warning}
        annotations:
          summary: Alert {{ $labels.alert }} is active.
          description: The labels have its key. `eventstream top` and the web page show its values.

      - alert: EventStreamSummaryAlertWithoutKeys
        expr: eventstream_alerts_active > 0 unless on (job, instance, alert) eventstream_alert_firing
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Alert {{ $labels.alert }} is active for {{ $value }} keys, which Prometheus may not read.
          description: To get an alert for each key, scrape as a user who may subscribe to the alert's topics.

  - name: eventstream-conditions
    rules:
      # The rest of this file is generated from engine/operations/control/src/health/conditions.

      - alert: EventStreamShedding
        expr: eventstream_condition{condition="shedding"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Overload: shedding the heaviest senders."
          description: "Check what these hosts are sending. To store more, use a faster disk or handler, or raise udp.sockets if a thread is saturated and other cores are idle. `eventstream status` shows the details."

      - alert: EventStreamSheddingByState
        expr: eventstream_condition{condition="shedding_by_state"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Overload: shedding low-priority events."
          description: "An operator or a threshold under `control` has set this state. The log shows which. `eventstream status` shows the details."

      - alert: EventStreamDedupWindowShort
        expr: eventstream_condition{condition="dedup_window_short"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The deduplication table is too small for its window."
          description: "Remove dedup.capacity, add memory, shorten dedup.window_ms, or let the ids count for each producer. `eventstream status` shows the details."

      - alert: EventStreamHandlerSlow
        expr: eventstream_condition{condition="handler_slow"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A handler is too slow."
          description: "The handler cannot keep up with incoming events. Speed it up, or add workers for its class. `eventstream status` shows the details."

      - alert: EventStreamClusterGap
        expr: eventstream_condition{condition="cluster_gap"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicated events were lost to corruption."
          description: "Check the disks. `eventstream cluster verify` lists the gaps, which stay until retention deletes them. `eventstream status` shows the details."

      - alert: EventStreamClusterRefusing
        expr: eventstream_condition{condition="cluster_refusing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster port is refusing connections."
          description: "If the host should be a node, correct the cause that is shown. Otherwise, find out why it connects. `eventstream status` shows the details."

      - alert: EventStreamQueueHot
        expr: eventstream_condition{condition="queue_hot"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "One NIC queue is hot."
          description: "There are too few flows to spread evenly. Hash on ports too (`ethtool -N IFACE rx-flow-hash udp4 sdfn`), or send from several source ports. A host's ports then have no common order. `eventstream status` shows the details."

      - alert: EventStreamPortShared
        expr: eventstream_condition{condition="port_shared"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Another program may be taking an input's datagrams."
          description: "Stop that program, because the engine cannot count what it takes. To keep others off the port, run the engine as its own user. `eventstream status` shows the details."

      - alert: EventStreamQueueBelowRequire
        expr: eventstream_condition{condition="queue_below_require"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A receive queue no longer meets xdp.require."
          description: "Run `eventstream doctor` to see what is missing. `eventstream status` shows the details."

      - alert: EventStreamXdpNotRunning
        expr: eventstream_condition{condition="xdp_not_running"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The driver of NAME does not run the XDP program."
          description: "The engine attaches the program again, and uses a slower mode after three attempts. If this recurs, set xdp.mode to generic. `eventstream status` shows the details."

      - alert: EventStreamXdpPacketsCut
        expr: eventstream_condition{condition="xdp_packets_cut"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Packets arrive incomplete on NAME."
          description: "Set xdp.frame_bytes to 4096, or xdp.zero_copy to false. If `xdp.mode: generic` does not help either, a sender makes such packets. `eventstream status` shows the details."

      - alert: EventStreamSenderSilent
        expr: eventstream_condition{condition="sender_silent"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Sender NAME has gone silent."
          description: "Check the device and its network path. If it is retired, run `eventstream senders forget ADDRESS`. `eventstream status` shows the details."

      - alert: EventStreamExporterClockWrong
        expr: eventstream_condition{condition="exporter_clock_wrong"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Exporter NAME has a wrong clock, or its datagrams are late."
          description: "Synchronize the clocks of the exporter and this host, and check any relay between them. `correct_clocks` corrects only a steady offset of over a minute, or a step back. `eventstream status` shows the details."

      - alert: EventStreamSenderListFull
        expr: eventstream_condition{condition="sender_list_full"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Input NAME has too many senders to list."
          description: "Restrict the input with `allow` if addresses are spoofed, or raise senders.max_per_input. `eventstream status` shows the details."

      - alert: EventStreamSendersUnsaved
        expr: eventstream_condition{condition="senders_unsaved"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The list of senders cannot be saved."
          description: "Fix the data directory's disk. The engine retries automatically. `eventstream status` shows the details."

      - alert: EventStreamSourceRefused
        expr: eventstream_condition{condition="source_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Datagrams are arriving from networks that are not allowed."
          description: "If the senders are legitimate, add their networks to the input's `allow` list, or to udp.allow for listen.udp_port, which by default accepts only loopback. `eventstream status` shows the details."

      - alert: EventStreamSourceOverRate
        expr: eventstream_condition{condition="source_over_rate"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Senders are exceeding udp.rate_per_source."
          description: "Check why these senders are sending so much traffic, or raise the limit. For bursts, raise udp.burst_per_source. `eventstream status` shows the details."

      - alert: EventStreamSenderFlooding
        expr: eventstream_condition{condition="sender_flooding"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "One sender is flooding the engine."
          description: "Check what that host is sending. `eventstream status` shows the details."

      - alert: EventStreamPublishNotAllowed
        expr: eventstream_condition{condition="publish_not_allowed"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients are publishing without permission."
          description: "Fix the client, or give its user permission to publish to the topic. `eventstream status` shows the details."

      - alert: EventStreamMalformedData
        expr: eventstream_condition{condition="malformed_data"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Malformed data is arriving."
          description: "Check the senders' output. The ledger shows which validation failed. `eventstream status` shows the details."

      - alert: EventStreamPathLosing
        expr: eventstream_condition{condition="path_losing"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Sender NAME is losing messages that another path delivers."
          description: "Repair this line before the other one fails. `eventstream senders` shows the loss of each. `eventstream status` shows the details."

      - alert: EventStreamProducersUntracked
        expr: eventstream_condition{condition="producers_untracked"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Too many producers to track their gaps."
          description: "Remove gap_tracking.producers, or add memory. `eventstream status` shows the details."

      - alert: EventStreamBroadcastFileMissing
        expr: eventstream_condition{condition="broadcast_file_missing"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A broadcast buffer has no file."
          description: "Make sure that its file system has space, and that nothing deletes its files. Then restart the engine. `eventstream status` shows the details."

      - alert: EventStreamConsumerStalled
        expr: eventstream_condition{condition="consumer_stalled"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A consumer is stalled."
          description: "Check the client: it has received events but is not acknowledging them. `eventstream status` shows the details."

      - alert: EventStreamBridgeFailing
        expr: eventstream_condition{condition="bridge_failing"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A bridge is not delivering."
          description: "Correct the error, which the gateway also logs. Events wait for as long as retention allows. `eventstream status` shows the details."

      - alert: EventStreamBridgeEventsExpired
        expr: eventstream_condition{condition="bridge_events_expired"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Events expired before a bridge delivered them."
          description: "Increase the stream's retention, so that it outlasts the target's outages. `eventstream status` shows the details."

      - alert: EventStreamBridgeEventsExcluded
        expr: eventstream_condition{condition="bridge_events_excluded"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A bridge's new filter skipped undelivered events."
          description: "If the target lacks them, pass the logged stream, old filter and offset to `eventstream log export`. `eventstream status` shows the details."

      - alert: EventStreamBridgeEventsEmptied
        expr: eventstream_condition{condition="bridge_events_emptied"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A bridge's shape leaves nothing of some events."
          description: "The gateway's log names one. Keep a field that it has, add `{message|payload}`, or exclude such events with `where`. The originals stay in the event log. `eventstream status` shows the details."

      - alert: EventStreamGatewayDisplaced
        expr: eventstream_condition{condition="gateway_displaced"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A separate gateway also has this bridge."
          description: "Stop that gateway, or give its bridge another `group`. `eventstream status` shows the details."

      - alert: EventStreamBridgePointsOverwritten
        expr: eventstream_condition{condition="bridge_points_overwritten"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Several gateways may overwrite each other's points."
          description: "Run the bridge in one gateway. In a cluster, replicate its topics, or use a separate gateway. `eventstream status` shows the details."

      - alert: EventStreamFieldNeverSeen
        expr: eventstream_condition{condition="field_never_seen"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A condition tests a field that no event has had."
          description: "Check the name and the input's `decode`. `eventstream decode` shows the fields of a message. `eventstream status` shows the details."

      - alert: EventStreamDeliveryOverloaded
        expr: eventstream_condition{condition="delivery_overloaded"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The thread that serves subscribers is overloaded."
          description: "Reduce the number of subscribers or replays, or add a CPU that has no data thread. `eventstream status` shows the details."

      - alert: EventStreamInputLimitReached
        expr: eventstream_condition{condition="input_limit_reached"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "An input has reached a limit."
          description: "Raise the limit that the finding names; see docs/decoders.md#full-tables. `eventstream status` shows the details."

      - alert: EventStreamSummaryKeysOverflow
        expr: eventstream_condition{condition="summary_keys_overflow"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A summary has more keys than max_keys."
          description: "Raise its max_keys, or group by fewer fields. If only the largest keys matter, set `top`. `eventstream status` shows the details."

      - alert: EventStreamStatsdSeriesOmitted
        expr: eventstream_condition{condition="statsd_series_omitted"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Input NAME leaves series out of /metrics/statsd."
          description: "The log names one. Rename or drop it in a mapping file, or raise the input's prometheus.max_series. `eventstream status` shows the details."

      - alert: EventStreamFlowTotalsRepeated
        expr: eventstream_condition{condition="flow_totals_repeated"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Input NAME may count some traffic twice after a crash."
          description: "Treat the incomplete sums as upper bounds. This ends once each older flow has been reported. `eventstream status` shows the details."

      - alert: EventStreamExternalUnmatched
        expr: eventstream_condition{condition="external_unmatched"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The `external` filter of input NAME matches no interface."
          description: "Compare the filter with the fields of the flows. If this input has only internal routers, set `external: none`. `eventstream status` shows the details."

      - alert: EventStreamLookupTableOutdated
        expr: eventstream_condition{condition="lookup_table_outdated"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lookup table NAME cannot be read, so its previous version stays in use."
          description: "Correct the file. The engine reads it again when it changes, but a restart would lose the table. `eventstream status` shows the details."

      - alert: EventStreamLookupTableMissing
        expr: eventstream_condition{condition="lookup_table_missing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lookup table NAME has not been loaded, so its lookups find nothing."
          description: "Install or correct the file, or remove the lookup. The engine reads it when it appears. With `from: snmp`, the gateway writes it, so check the gateway's log. `eventstream status` shows the details."

      - alert: EventStreamLookupTableStale
        expr: eventstream_condition{condition="lookup_table_stale"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Lookup table NAME is not being refreshed, so names may be old or missing."
          description: "Check that the gateway is running, and that each router responds to SNMP. It retries automatically. `eventstream status` shows the details."

      - alert: EventStreamReverseDnsFailing
        expr: eventstream_condition{condition="reverse_dns_failing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Reverse DNS queries are failing, so new senders have no names."
          description: "Check the servers in /etc/resolv.conf with `getent hosts ADDRESS`. The engine retries automatically. `eventstream status` shows the details."

      - alert: EventStreamPaused
        expr: eventstream_condition{condition="paused"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The engine is paused."
          description: "Run `eventstream state set running` to resume. `eventstream status` shows the details."

      - alert: EventStreamReloadFailed
        expr: eventstream_condition{condition="reload_failed"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last reload failed."
          description: "Correct the file, and reload it. Until then, the earlier settings apply, and a restart may fail. `eventstream status` shows the details."

      - alert: EventStreamStopLostData
        expr: eventstream_condition{condition="stop_lost_data"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The previous run lost data when it stopped."
          description: "The previous run's log has the cause. `eventstream status` shows the details."

      - alert: EventStreamRestartResetQueues
        expr: eventstream_condition{condition="restart_reset_queues"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last restart may have lost packets."
          description: "To avoid this, set xdp.zero_copy to false. If the driver resets the whole NIC at each restart, as bnxt_en does, set xdp.mode to generic. A change to or from native XDP resets most NICs once. `eventstream status` shows the details."

      - alert: EventStreamCopiesFailing
        expr: eventstream_condition{condition="copies_failing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Copies of datagrams are not reaching a receiver."
          description: "Check that the receiver is running and reachable. docs/copies.md#when-a-receiver-fails explains each reason. `eventstream status` shows the details."

      - alert: EventStreamCopyLoop
        expr: eventstream_condition{condition="copy_loop"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Copies of datagrams are looping between collectors."
          description: "Remove the `copy_to` that leads back, or limit it with `from`. Until then, records are stored twice. If there is no loop, a sender's datagrams arrive with a TTL of 129 to 163; set its TTL to 64 or 255. `eventstream status` shows the details."

      - alert: EventStreamAlertLimitReached
        expr: eventstream_condition{condition="alert_limit_reached"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Alert NAME cannot start for further keys."
          description: "Raise the alert's max_active or its summary's max_keys, or narrow its condition. `eventstream status` shows the details."

      - alert: EventStreamAlertEventsDelayed
        expr: eventstream_condition{condition="alert_events_delayed"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The events of alerts are not being stored."
          description: "Check the other findings for a fault of the disk or the cluster. The engine retries automatically. `eventstream status` shows the details."

      - alert: EventStreamAlertsUnsaved
        expr: eventstream_condition{condition="alerts_unsaved"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of alerts cannot be saved."
          description: "Repair the data disk, or free some space. The engine retries automatically. `eventstream status` shows the details."

      - alert: EventStreamInputDown
        expr: eventstream_condition{condition="input_down"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No events are received through NAME."
          description: "Provide the missing address, interface, port or file. The engine retries every few seconds. `eventstream status` shows the details."

      - alert: EventStreamPortDown
        expr: eventstream_condition{condition="port_down"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The port of NAME is not open."
          description: "Provide the missing address, port or file. The port is retried every few seconds. `eventstream status` shows the details."

      - alert: EventStreamRemoteClientsRefused
        expr: eventstream_condition{condition="remote_clients_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "NAME is not on loopback, but other hosts get only metrics and health, because there are no users."
          description: "Set access.users_file, or require client certificates. To admit every host, set `access.allow_anonymous: true`. `eventstream status` shows the details."

      - alert: EventStreamAllowAnonymousIgnored
        expr: eventstream_condition{condition="allow_anonymous_ignored"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "access.allow_anonymous has no effect, because there are users."
          description: "Remove the key. Give each client a token, or add the user `anonymous`. See docs/access.md#users. `eventstream status` shows the details."

      - alert: EventStreamXdpNotStarted
        expr: eventstream_condition{condition="xdp_not_started"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "XDP has not started on an interface, so the kernel socket receives its datagrams."
          description: "Restart the engine once the interface exists. `eventstream status` shows the details."

      - alert: EventStreamDataDirectoryReplaced
        expr: eventstream_condition{condition="data_directory_replaced"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "storage.directory no longer leads to the directory in use."
          description: "Restart the engine, unless it exits by itself. See docs/durability.md#a-disk-is-mounted-late. `eventstream status` shows the details."

      - alert: EventStreamCertificateExpires
        expr: eventstream_condition{condition="certificate_expires"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate or CA expires within 14 days, or is not valid."
          description: "Replace the file, then run `eventstream reload`. If the dates are right, correct the clock. `eventstream status` shows the details."
