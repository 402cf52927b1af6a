# promtool test rules configs/prometheus/gateway-alerts.test.yaml
rule_files: [gateway-alerts.yaml]
tests:
  - name: a failing target, a missing engine, rejected events, and a healthy bridge
    interval: 1m
    input_series:
      - {series: 'eventstream_gateway_target_up{bridge="target"}', values: '0x10'}
      - {series: 'eventstream_gateway_engine_up{bridge="engine"}', values: '0x10'}
      - {series: 'eventstream_gateway_events_rejected_total{bridge="poison"}', values: '0+1x10'}
      - {series: 'eventstream_gateway_events_incomplete_total{bridge="columns"}', values: '0+1x10'}
      - {series: 'eventstream_gateway_events_over_value_limit_total{bridge="names"}', values: '0+1x10'}
      - {series: 'eventstream_gateway_dns_failures_total{bridge="dns"}', values: '0+1x10'}
      - {series: 'eventstream_gateway_events_missed_total{bridge="late"}', values: '0+1x10'}
      - {series: 'eventstream_gateway_possible_duplicates_total{bridge="flapping"}', values: '0+1x20'}
      - {series: 'eventstream_gateway_possible_duplicates_total{bridge="good"}', values: '0 9x20'}
      - {series: 'eventstream_gateway_target_up{bridge="good"}', values: '1x10'}
      - {series: 'eventstream_gateway_engine_up{bridge="good"}', values: '1x10'}
      - {series: 'eventstream_gateway_events_rejected_total{bridge="good"}', values: '3x10'}
      - {series: 'eventstream_gateway_snmp_up{exporter="192.0.2.1"}', values: '0x10'}
      - {series: 'eventstream_gateway_snmp_up{exporter="192.0.2.2"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (alertname, bridge) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="EventStreamBridgeBlocked", bridge="target"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeBlocked", bridge="engine"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeRejectsEvents", bridge="poison"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeStoresIncompleteEvents", bridge="columns"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeHasTooManyFieldValues", bridge="names"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeDnsFailing", bridge="dns"}', value: 1}
          - {labels: '{alertname="EventStreamBridgeMissedEvents", bridge="late"}', value: 1}
          - {labels: '{alertname="EventStreamSnmpFailing"}', value: 1}
      - expr: count by (bridge) (ALERTS{alertname="EventStreamBridgeSendsDuplicates", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{bridge="flapping"}', value: 1}

  - name: certificates with 13 and 15 days left
    interval: 1m
    input_series:
      - {series: 'eventstream_gateway_certificate_expiry_timestamp_seconds{setting="bad"}', values: '1123200x5'}
      - {series: 'eventstream_gateway_certificate_expiry_timestamp_seconds{setting="good"}', values: '1296000x5'}
    promql_expr_test:
      - expr: count by (alertname, setting) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="EventStreamGatewayCertificateExpires", setting="bad"}', value: 1}]
