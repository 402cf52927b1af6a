# The configuration of `cargo xtask demo`, which adds a temporary data directory and users file, and replaces ports that
# are in use. docs/decoders.md explains the inputs' keys.
listen:
  udp_address: 127.0.0.1
  udp_port: 8082
  tcp_port: 8081
admin:
  port: 8080

inputs:
  # Show the top talkers, and keep all flows. With `spread: 0`, the summaries appear at once.
  - name: routers
    udp_port: 2055
    decode: flow
    topic: 'flows/{source}'
    default_sampling_rate: 1
    lookup:
      - {key: in_if, table: demo-interfaces.csv, key_columns: index, prefix: in_if_}
      - {key: out_if, table: demo-interfaces.csv, key_columns: index, prefix: out_if_}
    external: 'in_if_description matches "^(transit|peering)"'
    summaries:
      - {topic: summaries/talkers, every: 2s, spread: 0, by: [src_addr], sum: [bytes, packets], top: 20}
      - {topic: summaries/services, every: 2s, spread: 0, by: [dst_port, protocol], sum: [bytes], distinct: [src_addr]}

  # Drop the debug noise, and keep the rest.
  - name: servers
    udp_port: 5514
    decode: syslog
    topic: 'syslog/{hostname}'
    where: 'severity <= info'
    summaries:
      - {topic: summaries/apps, every: 2s, by: [app], distinct: [hostname]}
      - {topic: summaries/warnings, every: 2s, where: 'severity <= warning', by: [hostname], top: 20}

  - name: apps
    udp_port: 8125
    decode: statsd
    topic: 'metrics/{name}'
    flush: 2s
