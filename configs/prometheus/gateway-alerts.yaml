# Alerts for the bridges of eventstream-gateway. Scrape its status.address, and add this file to rule_files.
groups:
  - name: eventstream-gateway
    rules:
      - alert: EventStreamBridgeBlocked
        expr: eventstream_gateway_target_up == 0 or eventstream_gateway_engine_up{bridge!=""} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Bridge {{ $labels.bridge }} cannot deliver events.
          description: The gateway's /readyz and log show the cause. Events wait in the engine's log until retention deletes them.

      - alert: EventStreamBridgeRejectsEvents
        expr: increase(eventstream_gateway_events_rejected_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The target of bridge {{ $labels.bridge }} is rejecting events.
          description: "`eventstream dlq list` shows the reasons. Replay the dead letters when the cause is fixed."

      - alert: EventStreamBridgeStoresIncompleteEvents
        expr: increase(eventstream_gateway_events_incomplete_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The table of bridge {{ $labels.bridge }}, or one of its views, lacks the content of delivered events.
          description: The gateway's log names the field or view. Add an `other_fields` or `payload` column, or repair the view. For Graphite and InfluxDB, the log names a point that may be wrong.

      - alert: EventStreamBridgeHasTooManyFieldValues
        expr: increase(eventstream_gateway_events_over_value_limit_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Bridge {{ $labels.bridge }} is replacing field values in names, labels or paths with `other`.
          description: A restart can now cause duplicates. Find the sender with the new values, use a field with fewer values, or raise max_field_values.

      - alert: EventStreamBridgeDnsFailing
        expr: increase(eventstream_gateway_dns_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Reverse DNS lookups of bridge {{ $labels.bridge }} are failing, so new senders' events get their address.
          description: The gateway's log shows the error. Check the servers in /etc/resolv.conf with `getent hosts ADDRESS`.

      - alert: EventStreamBridgeMissedEvents
        expr: increase(eventstream_gateway_events_missed_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Events were deleted from the engine's log before bridge {{ $labels.bridge }} read them.
          description: Increase the stream's retention. The count includes the stream's other topics, unless the bridge's topics have their own stream.

      - alert: EventStreamBridgeSendsDuplicates
        expr: increase(eventstream_gateway_possible_duplicates_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Bridge {{ $labels.bridge }} keeps sending events that its target may already have.
          description: The gateway's log shows whether a syslog receiver keeps closing connections, Kafka does not confirm records, the gateway keeps restarting, or another one is in the same group.

      - alert: EventStreamSnmpFailing
        expr: eventstream_gateway_snmp_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The interface names of router {{ $labels.exporter }} are not being refreshed.
          description: The gateway's log shows whether the router does not respond, or the table cannot be written. The last names stay in use.

      - alert: EventStreamGatewayCertificateExpires
        expr: eventstream_gateway_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: A certificate in {{ $labels.setting }} expires in less than 14 days, or has expired.
          description: Replace the file. New connections use it without a reload.
